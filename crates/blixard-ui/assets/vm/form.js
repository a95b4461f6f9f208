// Opens the forms of a VM. Their scripts are large, so they are loaded at their first use.

/** @param {string} [image] */
export const openCreateForm = async (image) => (await import("./form/dialogs.js")).openCreateForm(image);

/** @type {(name: string, section?: string) => Promise<void>} */
export const openEditForm = async (name, section) => (await import("./form/dialogs.js")).openEditForm(name, section);

/** @param {string} name */
export const openUpdateForm = async (name) => (await import("./form/dialogs.js")).openUpdateForm(name);
