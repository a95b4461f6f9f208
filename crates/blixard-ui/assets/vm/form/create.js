// The form that creates a VM from an image, an ISO or a container. The node checks it while the user types.

import { checkbox, choice, field, openForm } from "../../actions.js";
import { failureOf, needsUpgrade, request } from "../../api.js";
import { h } from "../../dom.js";
import { mebibytes } from "../../format.js";
import { loadCatalog } from "../../imports.js";
import { preset } from "../../pickers/picker.js";
import { inMib } from "../../pickers/quantity.js";
import { NAME, imageNameIn, inProject, loadOwnProjects, projectChoice } from "../../projects.js";
import { DEFAULT_PROJECT, hostName, may, nodes, pause, projectOf, vms } from "../../state.js";
import { clause, withRemarks } from "../../text.js";
import { hint } from "../../widgets.js";
import {
  FURTHER_SECTIONS,
  changed,
  chosenDefaults,
  commandOf,
  fieldsOf,
  pinWarnings,
  sectionOf,
  showApplicable,
  warningList,
  warningsOf,
  withExemptions,
} from "./fields.js";
import { loadOffers } from "./lists.js";
import { SECTIONS, valuesOf, withValues } from "./properties.js";
import {
  followProtection,
  policyNote,
  presetCards,
  presetObstacle,
  protectionNotes,
  protectionWarnings,
} from "./protection.js";
import { createAsReleased } from "./released.js";
import { firstSource, sourceCards, sourceFields, sourceOf } from "./source.js";
import {
  checkVolumes,
  createWithVolumes,
  volumeCommands,
  volumeFlags,
  volumesField,
  volumesOf,
  withVolumes,
} from "./volumes.js";

/** @typedef {import("./source.js").Source} Source */
/** @typedef {import("./lists.js").Offers} Offers */

const PLACEMENT_TRIES = 4;
const PLACEMENT_POLL_MS = 500;
/** Fields after whose change the node may suggest other sizes and hardware. */
const SOURCE_FIELDS = ["source", "image", "iso", "container", "os"];
/** Stands in a dry run for an image that the cluster has yet to get. */
const ABSENT_IMAGE = "not-yet-imported";
/** Properties that the choice of the source and the field Volumes set. */
const SET_ELSEWHERE = ["cdrom", "volume", "mounts"];
/** @type {[string, string][]} */
const SYSTEMS = [
  ["", "Linux"],
  ["windows", "Windows"],
];

/** @type {(values: Values, names: string[]) => Values} */
const without = (values, names) => Object.fromEntries(Object.entries(values).filter(([name]) => !names.includes(name)));

/** Returns the values of the fields of a definition. @param {Definition} definition */
const fieldValues = (definition) => without(valuesOf(definition), SET_ELSEWHERE);

const EMPTY = fieldValues({ name: "", image: "" });

/** @param {Values} values */
const projectOfForm = ({ name, project }) => projectOf(inProject(name || "NAME", project));

/** Asks the node for the values that suit a source and a system. A node of 0.3.0 has none. @type {(source: Source, system: string, catalog: import("../../imports.js").CatalogEntry[]) => Promise<Values | undefined>} */
async function suitedValues({ image, isCd, isContainer, provide }, system, catalog) {
  const own = catalog.find((entry) => entry.name === image && !entry.built_in);
  const query = {
    // A reference is no name yet, and the catalog may list its short name for a cloud image.
    image: isContainer && provide ? "container" : image,
    os: /** @type {Api["GuestSystem"]} */ ((!isContainer && system) || "linux"),
    cdrom: Boolean(isCd),
    own_entry: Boolean(own),
    memory_mib: own?.memory_mib,
    disk_mib: own?.disk_mib,
  };
  try {
    return fieldValues(await request("GET /v1/defaults", query));
  } catch (error) {
    if (needsUpgrade(error)) return undefined;
    throw error;
  }
}

/** Returns a warning if no host has room for a checked definition. The scheduler has the last word. @param {Definition} definition */
function roomWarnings({ memory, disks, placement, pool }) {
  const hosts = nodes().filter(({ id, state }) => state === "ready" && (placement?.node ?? id) === id);
  /** @type {[string, "memory_mib" | "disk_mib", string | undefined][]} */
  const needs = [
    ["memory", "memory_mib", memory],
    // The capacity of a host is only that of its default pool.
    ["disk", "disk_mib", pool && pool !== "default" ? undefined : disks?.[0]?.size],
  ];
  return needs.flatMap(([word, field, size = "0M"]) => {
    const free = Math.max(0, ...hosts.map((node) => node.capacity[field] - node.used[field]));
    const text = `No host has room for it, so it will wait: it needs ${mebibytes(inMib(size))} of ${word}, and the most that is free is ${mebibytes(free)}.`;
    return inMib(size) > free ? [text] : [];
  });
}

/** Waits briefly for the scheduler. Describes why no host takes a new VM, or returns nothing if one does. @param {string} name */
async function whyUnplaced(name) {
  for (let tries = 1; ; tries++) {
    const view = await request("GET /v1/vms/{name}/explain", { name }).catch(() => undefined);
    if (!view || view.node != null || view.verdicts.some(({ fits }) => fits)) return undefined;
    // A host may still have to report what it can run.
    if (tries === PLACEMENT_TRIES)
      return view.verdicts.slice(0, 3).map(({ node, text }) => [` ${hostName(node)}: `, clause(text), "."]);
    await pause(PLACEMENT_POLL_MS);
  }
}

/**
 * Returns a definition with the final name of its image. An installer has a drive of its own only while the definition
 * lists none, so it becomes the first of the listed drives.
 * @type {(definition: Definition, image: string) => Definition}
 */
function withImage(definition, image) {
  const cds = definition.hardware?.cds?.map((drive) => (drive.image === definition.image ? { image } : drive)) ?? [];
  if (!definition.cdrom || cds.length === 0) return { ...definition, image };
  if (cds.every((drive) => drive.image !== image)) cds.unshift({ image });
  return { ...definition, image, hardware: { ...definition.hardware, cds } };
}

/**
 * Returns the action for the values of the form.
 * @param {Values} typed
 * @param {HTMLFormElement} form
 * @param {{ offers: Offers, catalog: import("../../imports.js").CatalogEntry[], leftovers: import("./volumes.js").Leftovers }} context
 * @returns {Action<Content>}
 */
function planOf(typed, form, { offers, catalog, leftovers }) {
  const file = /** @type {HTMLInputElement} */ (form.elements.namedItem("file")).files?.[0];
  const name = inProject(typed.name, typed.project);
  const project = projectOfForm(typed);
  // Only an operator of the whole cluster adds images that all projects share.
  const source = sourceOf(typed, offers.images, { file, catalog, project: may("operator") ? undefined : project });
  // The hidden fields keep what the user has typed for another source.
  const unused = source.isContainer ? [] : SECTIONS.Container.map(({ flag }) => flag);
  const values = without(showApplicable(form, inProject(typed.name || "NAME", project), EMPTY, typed, offers), unused);
  const chosen = chosenDefaults(EMPTY, values);
  const volumes = volumesOf(values.volumes, project, offers, source.isContainer);
  const definition = withValues({ name, image: source.image, cdrom: source.isCd }, changed(EMPTY, values), values);
  const start = Boolean(values.start);
  const risks = protectionWarnings(values, offers, [values.pool, ...volumes.map(({ pool }) => pool)]);

  /** @type {(image: string, attached: typeof volumes, isDryRun: boolean) => Promise<Api["DefinedView"]>} */
  function put(image, attached, isDryRun) {
    const body = { definition: withVolumes(withImage(definition, image), attached), only_new: true, start };
    // A node without policies may not know the chosen defaults.
    const chosen_defaults = offers.policies.length > 0 ? chosen : undefined;
    return request("PUT /v1/definitions/{name}", { name }, { ...body, chosen_defaults, dry_run: isDryRun });
  }

  async function check() {
    if (vms().some((vm) => vm.name === name)) throw new Error(`a VM named ${name} exists: choose another name`);
    const existingVolumes = await checkVolumes(volumes, project, leftovers);
    if (source.missing) return null;
    try {
      const image = source.provide ? ABSENT_IMAGE : await imageNameIn(project, source.image, offers.images);
      const view = await put(image, existingVolumes, true);
      return [warningsOf(view), warningList(roomWarnings(view.definition))];
    } catch (error) {
      if (needsUpgrade(error)) return null;
      // The node has accepted all that it checks before it looks for the image.
      if (source.provide && failureOf(error).kind === "not_found") return null;
      throw error;
    }
  }

  /** @param {string} image */
  async function create(image) {
    try {
      await put(image, volumes, false);
    } catch (error) {
      if (!needsUpgrade(error) || volumes.length > 0 || source.isCd) throw error;
      await createAsReleased({ ...definition, image }, start, changed(EMPTY, values), failureOf(error));
    }
  }

  /** @param {(content: Content) => void} say */
  async function run(say) {
    const obstacle = source.missing ?? presetObstacle(values) ?? (definition.ha ? pinWarnings(definition)[0] : null);
    if (obstacle) throw new Error(obstacle);
    // The mistakes that need no image to be found must show before a long download.
    await check();
    const image = (await source.provide?.(say)) ?? (await imageNameIn(project, source.image, offers.images));
    try {
      await createWithVolumes(volumes, leftovers, () => create(image));
    } catch (error) {
      throw withRemarks(error, source.provide ? [`The cluster keeps the image ${image} for the next try.`] : []);
    }

    const verdicts = await whyUnplaced(name);
    const tab = source.isContainer ? "log" : source.isCd || !values.login ? "screen" : "shell";
    location.hash = `#/vms/${name}/${start && !verdicts ? tab : ""}`;
    if (verdicts) return [`No host can take VM ${name}, so it waits.`, verdicts];
    return risks.length > 0 && `VM ${name} is created, but it is not protected yet. ${risks.join(" ")}`;
  }

  const words = ["vm", "create", name || "NAME", ...source.flags];
  const lastWords = [...volumeFlags(volumes), ...(start ? [] : ["--no-start"])];
  // A file names a container by its reference too.
  const written = withExemptions(withVolumes(withImage(definition, source.flags[1]), volumes), chosen, offers);
  const commands = [source.command ?? [], volumeCommands(volumes), commandOf(words, EMPTY, values, written, lastWords)];
  return {
    command: commands.flat().join(" &&\n"),
    notes: [
      protectionNotes(values, risks),
      warningList(pinWarnings(definition)),
      policyNote(definition, offers),
      source.note && hint(source.note),
    ],
    check,
    run,
    done: `VM ${name} is created.`,
    warning: (warning) => warning,
  };
}

/** @param {string} [wanted] Name of the image. */
export async function openCreateForm(wanted) {
  const [wholeCatalog, offers, projects] = await Promise.all([
    loadCatalog().catch(() => []),
    loadOffers(),
    loadOwnProjects(),
  ]);
  const { images } = offers;
  const catalog = wholeCatalog.filter(({ name }) => images.every((image) => image.name !== name));
  const first = firstSource(images, catalog, wanted);
  const suited = await suitedValues(sourceOf(first, images), "", wholeCatalog);
  const initial = suited ?? EMPTY;
  const further = without(initial, ["publish"]);
  /** Names of the fields that the user has changed. Suggestions leave them alone. @type {string[]} */
  const edited = [];
  /** Number of the last question for suggestions. An answer to an earlier one is dropped. */
  let asked = 0;
  const context = { offers, catalog: wholeCatalog, leftovers: new Set() };
  /** Project whose volumes the form offers. */
  let project = DEFAULT_PROJECT;

  openForm({
    title: "Create a VM",
    manual: "vms.md",
    isLarge: true,
    fields: [
      sourceCards(first),
      field("Name", "name", { required: true, ...NAME }),
      projectChoice(projects, images.find((image) => image.name === wanted)?.projects?.[0]),
      sourceFields(images, catalog, first),
      suited
        ? h("div.not-for-container", choice("Operating system", "os", SYSTEMS))
        : hint("The cluster suggests sizes and hardware only after its upgrade, so check them here."),
      h("div.fields.wide.narrow", fieldsOf("Size", initial, offers)),
      volumesField(offers, () => project),
      fieldsOf("Network", { publish: initial.publish }, offers),
      presetCards(initial),
      sectionOf("Protection", further, offers),
      sectionOf("Container", further, offers, { class: "for-container" }),
      FURTHER_SECTIONS.map((section) => sectionOf(section, further, offers)),
      checkbox("Start at once", "start", true),
    ],
    submit: "Create",
    async onInput(form, name) {
      const values = /** @type {Values} */ (Object.fromEntries(new FormData(form)));
      followProtection(form, name, offers);
      if (name === "cloud-init") preset(form, { login: values[name] ?? "" });
      if (!SOURCE_FIELDS.includes(name)) return void edited.push(name);

      const own = ++asked;
      const suggested = await suitedValues(sourceOf({ ...values, url: "" }, images), values.os, wholeCatalog);
      const kept = [...edited, ...SECTIONS.Protection.map(({ flag }) => flag)];
      if (suggested && own === asked) preset(form, without(suggested, kept));
    },
    plan(values, form) {
      if (project !== projectOfForm(values)) {
        project = projectOfForm(values);
        // This draws the field again.
        preset(form, { volumes: values.volumes });
      }
      return planOf(values, form, context);
    },
  });
}
