// Opens the forms of a VM. Their scripts are large, so they are loaded at their first use.

/** @param {string} [image] */
export const openCreateForm = async (image) => (await import("./form/create.js")).openCreateForm(image);

/** @type {(name: string, section?: string) => Promise<void>} */
export const openEditForm = async (name, section) => (await import("./form/edit.js")).openEditForm(name, section);

/** @param {string} name */
export const openUpdateForm = async (name) => (await import("./form/edit.js")).openUpdateForm(name);

/** @type {(title: string, names: string[]) => Promise<void>} */
export const openRecovery = async (title, names) => (await import("./form/recovery.js")).openRecovery(title, names);
