// The volumes of a new VM: existing ones, and those that the form creates.

import { command, flag } from "../../actions.js";
import { failureOf, request } from "../../api.js";
import { h } from "../../dom.js";
import { picker } from "../../pickers/picker.js";
import { SIZE, formatQuantity, parseQuantity, quantityControls } from "../../pickers/quantity.js";
import { poolChoices } from "../../pickers/resources.js";
import { NAME, inProject } from "../../projects.js";
import { projectOf } from "../../state.js";
import { withRemarks } from "../../text.js";

/** @typedef {import("./lists.js").Offers} Offers */
/** @typedef {{ key: string, existing: string, name: string, size: import("../../pickers/quantity.js").Quantity, pool: string, path: string }} Row */
/** @typedef {{ name: string, pool: string, path: string, size?: string }} Volume A new volume has a size. */

/** Creates the field. Its value is for `volumesOf`. @type {(offers: Offers, chosenProject: () => string) => HTMLElement} */
export function volumesField(offers, chosenProject) {
  /** @type {(rows: Row[], index: number, controls: import("../../pickers/picker.js").Controls) => Content} */
  function line(rows, index, controls) {
    const { input, select, button } = controls;
    const row = rows[index];
    const subject = `volume ${index + 1}`;
    const free = offers.volumes.filter(({ name }) => projectOf(name) === chosenProject());
    /** @type {[string, string][]} */
    const choices = free.map(({ name }) => [name, name]);
    choices.unshift(["", "a new one"]);
    return h(
      "div.volume",
      { key: row.key },
      (free.length > 0 || Boolean(row.existing)) &&
        h("label", "Volume", select(`Volume ${index + 1}`, row, "existing", choices)),
      !row.existing && [
        h("label", "Name", input(`Name of ${subject}`, row, "name", { required: true, ...NAME })),
        h("label.size", "Size", quantityControls(`Size of ${subject}`, row.size, SIZE, controls, { required: true })),
        h("label.pool", "Pool", select(`Pool of ${subject}`, row, "pool", poolChoices(offers.pools))),
      ],
      h("label.for-container", "Mount at", input(`Path of ${subject}`, row, "path", { placeholder: "/data" })),
      button("×", () => rows.splice(index, 1), { "aria-label": `Remove ${subject}` }),
    );
  }

  /** @type {() => Row} */
  const newRow = () => {
    return { key: crypto.randomUUID(), existing: "", name: "", size: parseQuantity("10G", SIZE), pool: "", path: "" };
  };
  return picker({
    label: "Volumes",
    name: "volumes",
    text: "[]",
    kind: "wide",
    parse: /** @type {(text: string) => Row[]} */ (JSON.parse),
    format: JSON.stringify,
    view: (rows, controls) => [
      rows.map((_, index) => line(rows, index, controls)),
      controls.button("Add a volume", () => rows.push(newRow()), { class: "add" }),
    ],
  });
}

/** Returns the volumes in the field. Only a container has paths. @type {(text: string, project: string, offers: Offers, isContainer?: boolean) => Volume[]} */
export function volumesOf(text, project, offers, isContainer) {
  return /** @type {Row[]} */ (JSON.parse(text)).map(({ existing, name, size, pool, path: typedPath }) => {
    const path = isContainer ? typedPath.trim() : "";
    if (!existing) return { name: inProject(name || "VOLUME", project), size: formatQuantity(size), pool, path };
    return { name: existing, pool: offers.volumes.find((volume) => volume.name === existing)?.pool?.name ?? "", path };
  });
}

const isNew = (/** @type {Volume} */ { size }) => size !== undefined;

/** Returns a definition that has the volumes. @type {(definition: Definition, volumes: Volume[]) => Definition} */
export function withVolumes(definition, volumes) {
  if (volumes.length === 0) return definition;
  const attached = { ...definition, volumes: volumes.map(({ name }) => name) };
  const mounts = volumes.filter(({ path }) => path).map(({ name, path }) => [name, path]);
  if (mounts.length === 0) return attached;
  return { ...attached, container: { ...definition.container, mounts: Object.fromEntries(mounts) } };
}

/** Returns the flags of `vm create` for the volumes. @param {Volume[]} volumes */
export const volumeFlags = (volumes) =>
  volumes.flatMap(({ name, path }) => ["--volume", path ? `${name}:${path}` : name]);

/** Returns the commands that create the new volumes. @param {Volume[]} volumes */
export const volumeCommands = (volumes) =>
  volumes
    .filter(isNew)
    .map(({ name, size, pool }) => command("volume", "create", name, flag("--size", size), flag("--pool", pool)));

/** @type {(volume: Volume, isDryRun: boolean) => Promise<unknown>} */
const put = ({ name, size, pool }, isDryRun) =>
  request(
    "PUT /v1/volumes/{volume}",
    { volume: name },
    { size, pool: pool || null, only_new: true, dry_run: isDryRun },
  );

/** @typedef {Set<string>} Leftovers Volumes that a failed try of the same form may have left, by `keyOf`. */

/** @param {Volume} volume */
const keyOf = ({ name, size, pool }) => `${name} ${size} ${pool}`;

/** Returns the new volumes that no earlier try has created. @type {(volumes: Volume[], leftovers: Leftovers) => Promise<Volume[]>} */
async function missingVolumes(volumes, leftovers) {
  const present = leftovers.size > 0 ? await request("GET /v1/volumes") : [];
  const isLeft = (/** @type {Volume} */ volume) =>
    leftovers.has(keyOf(volume)) && present.some(({ name }) => name === volume.name);
  return volumes.filter((volume) => isNew(volume) && !isLeft(volume));
}

/** Asks the node whether it would create the new volumes. Returns the volumes that exist already. @type {(volumes: Volume[], project: string, leftovers: Leftovers) => Promise<Volume[]>} */
export async function checkVolumes(volumes, project, leftovers) {
  // The node would read a name without a project as that of another volume, in the VM's project.
  const foreign = volumes.find(({ name }) => projectOf(name) !== project);
  if (foreign) throw new Error(`the volume ${foreign.name} belongs to another project than ${project}: choose another`);

  const missing = await missingVolumes(volumes, leftovers);
  await Promise.all(missing.map((volume) => put(volume, true)));
  return volumes.filter((volume) => !missing.includes(volume));
}

/** Creates the new volumes, and then their VM. A failure deletes them, or names those that stay. @type {(volumes: Volume[], leftovers: Leftovers, createVm: () => Promise<unknown>) => Promise<void>} */
export async function createWithVolumes(volumes, leftovers, createVm) {
  try {
    for (const volume of await missingVolumes(volumes, leftovers)) {
      leftovers.add(keyOf(volume));
      await put(volume, false).catch((error) => {
        // Only a refusal proves that this request has created nothing.
        if (!["unknown", "unavailable"].includes(failureOf(error).kind ?? "")) leftovers.delete(keyOf(volume));
        throw error;
      });
    }
    await createVm();
  } catch (error) {
    const staying = await deleteLeftovers(volumes, leftovers);
    const remark = `The volumes ${staying.join(", ")} may still exist. The next try uses them.`;
    throw withRemarks(error, staying.length > 0 ? [remark] : []);
  }
}

/** Deletes the volumes that the form has created. Returns the names of those that may stay. @type {(volumes: Volume[], leftovers: Leftovers) => Promise<string[]>} */
async function deleteLeftovers(volumes, leftovers) {
  const isLeft = (/** @type {Volume} */ volume) => leftovers.has(keyOf(volume));
  /** @param {Volume} volume */
  async function remove(volume) {
    await request("DELETE /v1/volumes/{volume}", { volume: volume.name });
    leftovers.delete(keyOf(volume));
  }
  // If the VM was created although its answer was lost, the node refuses to delete its volumes.
  await Promise.allSettled(volumes.filter(isLeft).map(remove));
  return volumes.filter(isLeft).map(({ name }) => name);
}
