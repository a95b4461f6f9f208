// Opens the forms of a VM. Their scripts are large, so they are loaded at their first use.

export const NAME = {
  pattern: "[a-z0-9]([a-z0-9\\-]*[a-z0-9])?",
  maxlength: 63,
  title: "Lower-case letters, digits and -",
};

/** @param {string} [image] */
export const openCreateForm = async (image) => (await import("./form/dialogs.js")).openCreateForm(image);

/** @type {(name: string, section?: string) => Promise<void>} */
export const openEditForm = async (name, section) => (await import("./form/dialogs.js")).openEditForm(name, section);
