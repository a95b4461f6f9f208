// Imports of images, and their form. A node downloads an image, and the dashboard's server what no node can.

import { checkbox, choice, command, field, flag, openForm } from "./actions.js";
import { call, failureOf, forProject, login, needsUpgrade, request } from "./api.js";
import { h } from "./dom.js";
import { runOperation } from "./operations.js";
import { loadOwnProjects } from "./projects.js";
import { DEFAULT_PROJECT, may, pause, reloadAll, resource } from "./state.js";
import { progress } from "./widgets.js";

const POLL_MS = 500;
/** Codes of the failures of a node after which the host of the dashboard's server may still succeed. */
const LEFT_TO_SERVER = ["address_not_allowed", "download_failed"];
/** Marks a source as an image in a registry. Without a registry after it, the image is on Docker Hub. */
export const REFERENCE = "docker://";
export const IMAGE_NAME_LENGTH_MAX = 63;
const ENDINGS = /(\.(qcow2|img|raw|iso|vmdk|vdi|vhdx?|ova|box|tar|zip|gz|xz|zst|bz2))+$/;

/** @typedef {{ name: string, status: { step: string, bytes_done: number, bytes_total: number | null, failure: string | null } }} Import */
/** @typedef {{ name: string, description: string, memory_mib: number | null, disk_mib: number | null, cloud_init: boolean, built_in: boolean }} CatalogEntry */

/** The user's imports that run or have failed. @type {Resource<Import[]>} */
export let imports = { value: undefined, error: null };

/** @type {() => Promise<Import[]>} */
const listImports = () => call("GET", "/imports");
const address = (/** @type {string} */ name) => `/imports/${encodeURIComponent(name)}`;

/** Loads the images that can be downloaded by name. @returns {Promise<CatalogEntry[]>} */
export async function loadCatalog() {
  /** @type {CatalogEntry[]} */
  const entries = await call("GET", "/catalog");
  // The descriptions stand in lists to choose from, which cannot show code.
  return entries.map((entry) => ({ ...entry, description: entry.description.replaceAll("`", "") }));
}

export const cancelImport = (/** @type {string} */ name) => call("DELETE", address(name));

export function followImports() {
  imports = resource(listImports, login.signal, {
    afterMs: (all) => all.some((running) => !running.status.failure) && POLL_MS,
  });
}

/**
 * Has a node download an image.
 * @param {Api["BeginDownload"]} download
 * @param {(content: Content) => void} say
 * @param {string} [project]
 * @returns {Promise<{ isDone: boolean, reason?: unknown }>} If it is not done, the dashboard's server may try.
 */
async function downloadOnNode(download, say, project) {
  // Only the server knows the list of images of its own user.
  const catalog = await loadCatalog();
  if (catalog.some((entry) => entry.name === download.source && !entry.built_in)) return { isDone: false };
  try {
    await runOperation({ download }, say, project);
    return { isDone: true };
  } catch (error) {
    // The server pulls from no registry.
    if (download.source.startsWith(REFERENCE)) throw error;
    if (needsUpgrade(error)) return { isDone: false };
    if (!LEFT_TO_SERVER.includes(failureOf(error).code ?? "")) throw error;
    return { isDone: false, reason: error };
  }
}

/**
 * Imports an image, and returns when the cluster has it.
 * @param {string} name
 * @param {File | { source: string, checksum?: string }} origin
 * @param {(content: Content) => void} say
 * @param {{ isData?: boolean, project?: string }} [options] Without a project, all projects share the image.
 */
export async function importImage(name, origin, say, { isData, project } = {}) {
  const images = () => request("GET /v1/images");
  if ((await images()).some((image) => image.name === name)) {
    throw new Error(`an image named ${name} exists: choose another name`);
  }
  const onNode =
    origin instanceof File ? undefined : await downloadOnNode({ name, ...origin, data: isData }, say, project);
  if (onNode?.isDone) return;

  const own = async () => (await listImports()).find((running) => running.name === name)?.status;
  if ((await own())?.failure) await cancelImport(name);

  /** @type {{ error?: unknown } | undefined} */
  let begun;
  const method = origin instanceof File ? "PUT" : "POST";
  call(method, address(name) + (isData ? "?data=true" : ""), origin, forProject(project)).then(
    () => (begun = {}),
    (error) => (begun = { error }),
  );
  for (let turn = 0; ; turn++) {
    await pause(turn ? POLL_MS : 100);
    const [answered, status] = [begun, await own()];
    if (turn === 1) reloadAll();
    if (status?.failure) throw new Error(status.failure);
    // The dashboard of a node takes a URL only from an admin. Others need to know why the node has failed.
    if (answered?.error && failureOf(answered.error).kind === "forbidden") throw onNode?.reason ?? answered.error;
    if (answered?.error) throw answered.error;
    if (status) say(progress(status.step, status.bytes_done, status.bytes_total));
    else if (answered) break;
  }
  if (!(await images()).some((image) => image.name === name)) throw new Error("the import was cancelled");
}

/** Returns the name of an image for a file or URL. @param {string} path */
export const nameAfter = (path) =>
  (path.split(/[?#]/)[0].split("/").at(-1) ?? "")
    .toLowerCase()
    .replace(ENDINGS, "")
    .replaceAll(/[^a-z0-9._-]/g, "-")
    .replace(/^[^a-z0-9]+/, "")
    .slice(0, IMAGE_NAME_LENGTH_MAX)
    .replace(/[^a-z0-9]+$/, "");

/** Returns the last part of a reference, with a tag other than the default. @param {string} reference */
export const shortName = (reference) => nameAfter(reference.replace(/(:latest)?(@.*)?$/, ""));

/** Returns what the form has for its kind of source, and the error for an empty field. @type {(values: Values, file?: File) => [string, string]} */
function sourceOf({ source, url, reference }, file) {
  if (source === ":url") return [url.trim(), "give a URL"];
  if (source !== ":reference") return [source === ":file" ? (file?.name ?? "") : source, "choose a file"];
  const name = reference.trim().replace(REFERENCE, "");
  return [name && REFERENCE + name, "name the image of a container"];
}

export async function openImportForm() {
  const [catalog, projects] = await Promise.all([loadCatalog(), loadOwnProjects()]);
  /** @type {import("./actions.js").Choice[]} */
  const owners = projects.map((name) => (name === DEFAULT_PROJECT && may("operator") ? ["", "all projects"] : name));
  /** @type {[string, string][]} */
  const sources = catalog.map(({ name, description }) => [name, `${name}: ${description}`]);
  sources.push([":url", "A URL…"], [":reference", "A container in a registry…"], [":file", "A file on this device…"]);
  const wide = (/** @type {string} */ kind, /** @type {Content[]} */ ...fields) =>
    h(`div.fields.wide.for-${kind}`, fields);
  openForm({
    title: "Add an image",
    manual: "images.md",
    fields: [
      h("div.wide", choice("Source", "source", sources)),
      wide(
        "url",
        field("URL of a disk, ISO or archive", "url", { placeholder: "https://" }),
        field("Checksum, or the URL of a list", "checksum", { placeholder: "none" }),
      ),
      wide("reference", field("Public image of a container", "reference", { placeholder: "docker.io/library/nginx" })),
      wide("file", field("Disk, ISO or archive", "file", { type: "file" })),
      field("Name", "name", {
        placeholder: "from the source",
        pattern: "[a-z0-9][a-z0-9._\\-]*",
        title: "Lower-case letters, digits, ., _ and -",
      }),
      owners.length > 0 && choice("Project", "project", owners),
      checkbox("Only for a volume or a CD drive", "data"),
    ],
    submit: "Add",
    plan(values, form) {
      const file = /** @type {HTMLInputElement} */ (form.elements.namedItem("file")).files?.[0];
      const [source, ifEmpty] = sourceOf(values, file);
      const derived = values.source === ":reference" ? shortName(source) : nameAfter(source);
      // A container must not hide the cloud image of the same name.
      const hidesImage = values.source === ":reference" && catalog.some((entry) => entry.name === derived);
      const given = values.name || (hidesImage ? `${derived}-container` : "");
      const name = given || derived;
      const checksum = (values.source === ":url" && values.checksum.trim()) || undefined;
      async function run(/** @type {(content: Content) => void} */ say) {
        if (!source) throw new Error(ifEmpty);
        const origin = values.source === ":file" && file ? file : { source, checksum };
        await importImage(name, origin, say, { isData: Boolean(values.data), project: values.project || undefined });
      }
      const flags = [flag("--name", given), flag("--checksum", checksum), values.data && "--data"];
      flags.push(flag("--project", values.project));
      return { command: command("image", "import", source || "FILE", flags), run, done: `Image ${name} is added.` };
    },
  });
}
