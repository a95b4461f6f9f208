// The choice of what a new VM boots: an image, an installer's ISO, or a container. The cluster may have to get it first.

import { choice, command, field, flag } from "../../actions.js";
import { failureOf, request } from "../../api.js";
import { h } from "../../dom.js";
import { icon } from "../../icons.js";
import { IMAGE_NAME_LENGTH_MAX, REFERENCE, importImage, loadCatalog, nameAfter, shortName } from "../../imports.js";
import { runOperation } from "../../operations.js";

/** @typedef {Api["ImageView"]} Image */
/** @typedef {import("../../imports.js").CatalogEntry} CatalogEntry */
/**
 * @typedef {object} Source
 * @property {string} image Name of the image in the cluster, now or after `provide`.
 * @property {string[]} flags Flags of `vm create` that name it.
 * @property {boolean} [isCd]
 * @property {boolean} [isContainer]
 * @property {string} [missing] Says what the user has yet to enter.
 * @property {string} [note] Says how the cluster gets the image.
 * @property {string} [command] Command that has to run before `vm create`.
 * @property {(say: (content: Content) => void) => Promise<string>} [provide] Adds the image, and returns its name.
 */

/** @typedef {{ file?: File, project?: string, catalog?: CatalogEntry[] }} SourceOptions */

/** Most names that a pull tries, while older content of its tag has the earlier ones. */
const PULL_NAMES_MAX = 20;

/** @type {[kind: string, picture: import("../../icons.js").IconName, title: string][]} */
const KINDS = [
  ["image", "vm", "Image"],
  ["iso", "image", "Installer (ISO)"],
  ["container", "container", "Container"],
];

/** @param {Image} image */
const kindOf = ({ is_container, boot_mode }) => (is_container ? "container" : boot_mode?.cdrom ? "iso" : "image");

/** Returns true for an image that may be an ISO. A hybrid ISO also boots as a raw disk. @param {Image} image */
const mayBeIso = (image) =>
  kindOf(image) === "iso" || ("disk" in image.manifest && image.manifest.disk.format === "raw");

/** Returns the first values of the fields. @type {(images: Image[], catalog: CatalogEntry[], wanted?: string) => Values} */
export function firstSource(images, catalog, wanted) {
  const nameOf = (/** @type {string} */ kind) => images.find((image) => kindOf(image) === kind)?.name;
  const download = catalog.find(({ name }) => name === "debian") ?? catalog[0];
  const image = nameOf("image") ?? download?.name ?? "";
  const values = { source: image ? "image" : "iso", image, iso: nameOf("iso") ?? ":file", container: "", url: "" };
  const chosen = images.find(({ name }) => name === wanted);
  return chosen ? { ...values, source: kindOf(chosen), [kindOf(chosen)]: chosen.name } : values;
}

/** Describes the choice of the kind of source. @param {Values} values */
export function sourceCards(values) {
  const kinds = KINDS.map(([kind, picture, title]) =>
    h(
      "label",
      h("input", { type: "radio", name: "source", value: kind, checked: kind === values.source }),
      h("strong", icon(picture), title),
    ),
  );
  return h("fieldset.picker.wide", h("legend", "Start from"), h("div.options", kinds));
}

/** Describes the fields of all kinds. The styles show those of the chosen kind. @type {(images: Image[], catalog: CatalogEntry[], values: Values) => Content} */
export function sourceFields(images, catalog, values) {
  const namesOf = (/** @type {string} */ kind) =>
    images.filter((image) => kindOf(image) === kind).map(({ name }) => name);
  /** @type {[string, string][]} */
  const downloads = catalog.map(({ name, description }) => [name, `${name} (download: ${description})`]);
  /** @type {import("../../actions.js").Choice[]} */
  const isos = images.filter(mayBeIso).map(({ name }) => name);
  isos.push([":file", "Upload a file…"], [":url", "Download from a URL…"]);
  const containers = namesOf("container").map((value) => h("option", { value }));
  return [
    h("div.for-image", choice("Image", "image", [...namesOf("image"), ...downloads], values.image)),
    h("div.for-iso", choice("ISO", "iso", isos, values.iso)),
    h("div.for-iso.for-file", field("File", "file", { type: "file", accept: ".iso" })),
    h("div.for-iso.for-url", field("URL", "url", { placeholder: "https://" })),
    h(
      "div.double.for-container",
      field("Reference of a public image, or an image of the cluster", "container", {
        value: values.container,
        list: "containers",
        placeholder: "docker.io/library/nginx",
      }),
      h("datalist", { id: "containers" }, containers),
    ),
  ];
}

/**
 * Has a node pull the present content of a reference, and returns the name of its image. An image of that name with
 * the same content is used again.
 * @type {(source: string, say: (content: Content) => void, project?: string) => Promise<string>}
 */
async function pull(source, say, project) {
  const catalog = await loadCatalog();
  for (let number = 1; ; number++) {
    const suffix = number > 1 ? `-${number}` : "";
    const name = shortName(source).slice(0, IMAGE_NAME_LENGTH_MAX - suffix.length) + suffix;
    // A container must not hide the cloud image of the same name.
    if (catalog.some((entry) => entry.name === name)) continue;
    try {
      await runOperation({ download: { name, source } }, say, project);
      return name;
    } catch (error) {
      if (failureOf(error).code !== "name_taken" || number >= PULL_NAMES_MAX) throw error;
    }
  }
}

/** Returns a function that imports an image, unless an earlier try of the same form has done so. @type {(name: string, origin: File | { source: string }, project?: string) => Source["provide"]} */
const importOnce = (name, origin, project) => async (say) => {
  const images = await request("GET /v1/images");
  if (images.every((image) => image.name !== name)) await importImage(name, origin, say, { project });
  return name;
};

/** @type {(values: Values, images: Image[], options: SourceOptions) => Source} */
function isoOf({ iso, url }, images, { file, project, catalog = [] }) {
  if (!iso.startsWith(":")) return { image: iso, flags: ["--cdrom", iso], isCd: true };
  const path = iso === ":url" ? url.trim() : file?.name;
  if (!path) {
    const missing = iso === ":url" ? "enter the URL of the ISO" : "choose the file of the ISO";
    return { image: "installer", flags: ["--cdrom", "ISO"], isCd: true, missing };
  }

  const derived = nameAfter(path) || "installer";
  // An ISO must not hide the cloud image of the same name.
  const image = catalog.some(({ name }) => name === derived) ? `${derived}-iso` : derived;
  const source = { image, flags: ["--cdrom", image], isCd: true };
  if (images.some(({ name }) => name === image)) {
    return { ...source, missing: `the cluster has an image named ${image} already: choose it in the list` };
  }
  return {
    ...source,
    note: `The cluster first gets the ISO as the image ${image}.`,
    command: command("image", "import", path, "--name", image, flag("--project", project)),
    provide: importOnce(image, iso === ":file" && file ? file : { source: path }, project),
  };
}

/** @type {(typed: string, images: Image[], project?: string) => Source} */
function containerOf(typed, images, project) {
  const isContainer = true;
  if (!typed) {
    return { image: "container", flags: ["--image", "REFERENCE"], isContainer, missing: "enter the reference" };
  }
  if (images.some((image) => image.is_container && image.name === typed)) {
    return { image: typed, flags: ["--image", typed], isContainer };
  }

  const reference = typed.replace(REFERENCE, "");
  const hasRegistry = /^(localhost|[^/]*[.:][^/]*)\//.test(reference);
  return {
    image: shortName(reference),
    flags: ["--image", hasRegistry ? reference : REFERENCE + reference],
    isContainer,
    note: `The cluster first pulls ${reference}${hasRegistry ? "" : " from Docker Hub"}.`,
    provide: (say) => pull(REFERENCE + reference, say, project),
  };
}

/**
 * Returns the source that the fields name.
 * @param {Values} values
 * @param {Image[]} images
 * @param {SourceOptions} [options] Without a project, all projects share a new image.
 * @returns {Source}
 */
export function sourceOf(values, images, options = {}) {
  const { project } = options;
  if (values.source === "iso") return isoOf(values, images, options);
  if (values.source === "container") return containerOf(values.container.trim(), images, project);

  const { image } = values;
  if (!image) return { image: "image", flags: ["--image", "IMAGE"], missing: "add an image on the page Images" };
  const source = { image, flags: ["--image", image] };
  if (images.some(({ name }) => name === image)) return source;
  return {
    ...source,
    note: `The cluster first downloads the image ${image}.`,
    command: command("image", "import", image, flag("--project", project)),
    provide: importOnce(image, { source: image }, project),
  };
}
