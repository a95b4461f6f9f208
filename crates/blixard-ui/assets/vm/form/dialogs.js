// The forms that create, change and update a VM. The node checks them while the user types.

import { checkbox, choice, command, field, flag, openForm, textField } from "../../actions.js";
import { failureOf, needsUpgrade, request } from "../../api.js";
import { h } from "../../dom.js";
import { mebibytes, quote, sentence, withUnit } from "../../format.js";
import { importImage, loadCatalog, openImportForm } from "../../imports.js";
import { NAME, imageNameIn, inProject, loadOwnProjects, projectChoice } from "../../projects.js";
import { hostName, hostWord, may, nodes, pause, projectOf } from "../../state.js";
import { hint, hostChoices, told } from "../../widgets.js";
import { listField, loadOffers } from "./lists.js";
import { PROPERTIES, SECTIONS, itemsOf, valuesOf, withValues } from "./properties.js";
import { createAsReleased } from "./released.js";
import { adjust } from "../work.js";

/** @typedef {import("./properties.js").Property} Property */

/** @type {Record<Api["Applies"], string>} */
const APPLIES = {
  now: "now",
  next_start: "at the next start",
  first_boot: "at a first boot only",
  next_placement: "when it is placed anew",
  never: "never",
  unknown: "later",
};

const PLACEMENT_TRIES = 4;
const PLACEMENT_POLL_MS = 500;

/** @type {[string, string][]} */
const SYSTEMS = [
  ["", "Linux"],
  ["windows", "Windows"],
];

const changed = (/** @type {Values} */ before, /** @type {Values} */ values) =>
  PROPERTIES.filter(({ flag }) => flag in before && (values[flag] ?? "") !== before[flag]);

/** Describes the fields of those properties that have a value. @type {(values: Values, image: string, offers: import("./lists.js").Offers, opened?: string) => Content} */
function fieldsOf(values, image, offers, opened) {
  /** @param {Property} property */
  function input(property) {
    const { label, flag: name, kind, hint: placeholder, choices = [], rows, mibFrom } = property;
    const value = values[name];
    if (rows) return listField(property, rows, value, offers);
    if (mibFrom !== undefined) {
      const onblur = (/** @type {{ target: HTMLInputElement }} */ { target }) =>
        (target.value = withUnit(target.value, mibFrom));
      return field(label, name, { value, placeholder, onblur });
    }
    if (kind === "switch") return checkbox(label, name, Boolean(value));
    if (kind === "lines" || kind === "area") return textField(label, name, value, kind === "area" ? 5 : 2);
    if (kind === "texts" || kind === "variables") return textField(label, name, value, 3);
    if (choices === "hosts") return choice(label, name, [["", "no, any host"], ...hostChoices()], value);
    if (choices === "targets") return choice(label, name, [["", "none"], ...offers.targets], value);
    return kind === "choice"
      ? choice(label, name, choices, value)
      : field(label, name, { value, placeholder, type: kind === "number" && kind });
  }
  return Object.entries(SECTIONS).map(([title, properties], index) => {
    const inputs = properties.filter(({ flag }) => flag in values).map(input);
    const hidden = title === "Container" && !offers.containers.includes(image);
    const attributes = { "data-section": title, open: title === opened, hidden };
    return index ? h("details.wide", attributes, h("summary", title), h("div.fields", inputs)) : inputs;
  });
}

/** Returns the flags that give a property its value, or nothing if there are none. @type {(property: Property, before: string, text: string, isNew: boolean) => string[] | undefined} */
function flagsOf(property, before, text, isNew) {
  const name = `--${property.flag}`;
  if (isNew && property.flag === "login") return ["--no-login"];
  if (property.set === "none") return undefined;
  if (property.kind === "switch" || ["true", "false"].includes(text))
    return [text && text !== "false" ? name : `${name}=off`];
  if (!text.trim()) return undefined;
  if (property.choices === "hosts") return flag(name, hostWord(text));
  if (!["words", "pairs", "lines", "variables"].includes(property.kind ?? "")) return flag(name, text.trim());
  const items = itemsOf(property, text);
  const old = property.set === "replaces" ? [] : itemsOf(property, before);
  return old.every((item) => items.includes(item))
    ? items.flatMap((item) => (old.includes(item) ? [] : flag(name, item)))
    : undefined;
}

/** Returns the command for a form: flags if they can say it, or else the whole definition. @type {(words: string[], before: Values, values: Values, definition: Definition) => string} */
function commandOf(words, before, values, definition) {
  const flags = changed(before, values).map((it) =>
    flagsOf(it, before[it.flag], values[it.flag] ?? "", words[1] === "create"),
  );
  if (flags.every(Boolean)) return command(words.slice(0, 5), flags, words.slice(5));
  const file = quote(JSON.stringify({ vms: [definition] }));
  return `printf %s ${file} | ${command("apply", "-f", "-", words.includes("--no-start") && "--no-start")}`;
}

/** @type {(differences: Api["Difference"][]) => Content} */
const differenceList = (differences) =>
  h(
    "ul.changes",
    differences.map(({ property, from, to, applies, note }) =>
      h(
        "li",
        h("strong", PROPERTIES.find(({ path }) => path === property)?.label ?? property),
        ` ${from} → ${to} `,
        h("span.badge", { class: applies === "now" ? "good" : "warn" }, APPLIES[applies]),
        note && hint(sentence(note)),
      ),
    ),
  );
const warningList = (/** @type {string[]} */ warnings) => warnings.map((text) => h("p.banner.warn", told(text)));

/** Returns the values of a form with a unit for each size. @param {Values} values */
function withUnits(values) {
  const sizes = PROPERTIES.filter(({ flag, mibFrom }) => mibFrom !== undefined && values[flag]);
  return {
    ...values,
    ...Object.fromEntries(sizes.map(({ flag, mibFrom }) => [flag, withUnit(values[flag], mibFrom)])),
  };
}

/** Returns what a pin costs. @param {Definition} definition */
function pinWarnings({ placement, ha }) {
  if (placement?.node == null) return [];
  const cost = `a pinned VM stays on ${hostName(placement.node)}: no drain moves it, and`;
  return [
    ha ? `${cost} HA cannot restart it elsewhere. Remove the pin under Placement.` : `${cost} it cannot fail over.`,
  ];
}

/** Returns a warning if no host has room for a checked definition. The scheduler has the last word. @param {Definition} definition */
function roomWarnings({ memory, disks, placement }) {
  const inMib = (/** @type {unknown} */ size) => parseFloat(`${size}`) * 1024 ** "MGT".indexOf(`${size}`.slice(-1));
  const hosts = nodes().filter(({ id, state }) => state === "ready" && (placement?.node ?? id) === id);
  /** @type {[string, "memory_mib" | "disk_mib", unknown][]} */
  const needs = [
    ["memory", "memory_mib", memory],
    ["disk", "disk_mib", disks?.[0]?.size],
  ];
  return needs.flatMap(([word, field, size]) => {
    const free = Math.max(0, ...hosts.map((node) => node.capacity[field] - node.used[field]));
    const text = `no host has room for it, so it will wait: it needs ${mebibytes(inMib(size))} of ${word}, and the most that is free is ${mebibytes(free)}.`;
    return inMib(size) > free ? [text] : [];
  });
}

/** Waits briefly for the scheduler. Returns why no host takes a new VM, or nothing if one does. @param {string} name */
async function whyUnplaced(name) {
  for (let tries = 1; ; tries++) {
    const view = await request("GET /v1/vms/{name}/explain", { name }).catch(() => undefined);
    if (!view || view.node != null || view.verdicts.some(({ fits }) => fits)) return undefined;
    // A host may still have to report what it can run.
    if (tries === PLACEMENT_TRIES)
      return view.verdicts
        .slice(0, 3)
        .map(({ node, text }) => `${hostName(node)}: ${text}`)
        .join("; ");
    await pause(PLACEMENT_POLL_MS);
  }
}

/** Sets fields, except those that the user has changed. @type {(form: HTMLFormElement, values: Values, edited: Set<string>) => void} */
function preset(form, values, edited) {
  for (const [name, value] of Object.entries(values).filter(([name]) => !edited.has(name))) {
    const input = /** @type {HTMLInputElement} */ (form.elements.namedItem(name));
    if (input.type === "checkbox") input.checked = Boolean(value);
    else input.value = value;
    input.dispatchEvent(new Event("preset"));
  }
}

/** @param {string} [wanted] Name of the image. */
export async function openCreateForm(wanted) {
  const [images, whole, offers, projects] = await Promise.all([
    request("GET /v1/images"),
    loadCatalog().catch(() => []),
    loadOffers(),
    loadOwnProjects(),
  ]);
  const catalog = whole.filter(({ name }) => images.every((image) => image.name !== name));
  const first = wanted ?? images[0]?.name ?? (catalog.find(({ name }) => name === "debian") ?? catalog[0])?.name;
  if (!first) return openImportForm();

  const isCd = (/** @type {string} */ name) => images.find((image) => image.name === name)?.boot_mode?.cdrom;
  const empty = valuesOf({ name: "", image: "" });
  /** Names of the fields that the user has changed. @type {Set<string>} */
  const edited = new Set();
  /** Asks the node for the values that suit an image and a system. A node of 0.3.0 has none. @type {(image: string, system?: string) => Promise<Values | undefined>} */
  async function suited(image, system) {
    const own = whole.find((entry) => entry.name === image && !entry.built_in);
    const query = {
      image,
      os: /** @type {Api["GuestSystem"]} */ (system || "linux"),
      cdrom: Boolean(isCd(image)),
      own_entry: Boolean(own),
      memory_mib: own?.memory_mib,
      disk_mib: own?.disk_mib,
    };
    try {
      const definition = await request("GET /v1/defaults", query);
      // The image itself says that it is a CD.
      return valuesOf({ ...definition, cdrom: false });
    } catch (error) {
      if (needsUpgrade(error)) return undefined;
      throw error;
    }
  }
  const initial = await suited(first);
  /** Number of the last question for defaults. An answer to an earlier one is dropped. */
  let asked = 0;
  /** @type {[string, string][]} */
  const downloads = catalog.map(({ name, description }) => [name, `${name} (download: ${description})`]);

  openForm({
    title: "Create a VM",
    fields: [
      field("Name", "name", { required: true, ...NAME }),
      projectChoice(projects, images.find((image) => image.name === wanted)?.projects?.[0]),
      choice("Image", "image", [...images.map((image) => image.name), ...downloads], first),
      fieldsOf(initial ?? empty, first, offers),
      initial
        ? choice("Choose the hardware for", "os", SYSTEMS)
        : hint("The node suggests sizes and hardware only after its upgrade, so check them here."),
      checkbox("Start at once", "start", true),
    ],
    submit: "Create",
    async onInput(form, name) {
      const values = /** @type {Values} */ (Object.fromEntries(new FormData(form)));
      if (name === "image" || name === "os") {
        const isContainer = offers.containers.includes(values.image);
        form.querySelector("[data-section=Container]")?.toggleAttribute("hidden", !isContainer);
        const own = ++asked;
        const defaults = await suited(values.image, values.os);
        if (defaults && own === asked) preset(form, defaults, edited);
        return;
      }
      edited.add(name);
      if (name === "cloud-init") preset(form, { login: values[name] ?? "" }, new Set());
    },
    plan(typed) {
      const values = withUnits(typed);
      const { image } = values;
      // The hidden fields keep what the user has typed for another image.
      if (!offers.containers.includes(image)) SECTIONS.Container.forEach(({ flag }) => delete values[flag]);
      const name = inProject(values.name, values.project);
      const definition = withValues({ name, image }, changed(empty, values), values);
      const body = { definition, only_new: true, start: Boolean(values.start) };
      const isDownload = catalog.some((it) => it.name === image);
      const words = ["vm", "create", name || "NAME", "--image", image, ...(values.start ? [] : ["--no-start"])];
      // Only an operator of the whole cluster adds images that all projects share.
      const owner = may("operator") ? undefined : projectOf(name);
      const line = commandOf(words, empty, values, definition);

      async function check() {
        if (isDownload) return [hint(`The image ${image} is downloaded first.`), warningList(pinWarnings(definition))];
        definition.image = await imageNameIn(projectOf(name), image, images);
        const checked = request("PUT /v1/definitions/{name}", { name }, { ...body, dry_run: true });
        const warnings = await checked.then(
          (it) => [...it.warnings, ...pinWarnings(definition), ...roomWarnings(it.definition)],
          (error) => (needsUpgrade(error) ? [] : Promise.reject(error)),
        );
        return warningList(warnings);
      }
      /** @param {(content: Content) => void} say */
      async function run(say) {
        if (definition.ha && definition.placement?.node != null) throw new Error(pinWarnings(definition)[0]);
        if (isDownload && (await request("GET /v1/images")).every((it) => it.name !== image))
          await importImage(image, { source: image }, say, { project: owner });
        definition.image = await imageNameIn(projectOf(name), image, images);
        try {
          await request("PUT /v1/definitions/{name}", { name }, body);
        } catch (error) {
          if (!needsUpgrade(error)) throw error;
          await createAsReleased(definition, body.start, changed(empty, values), failureOf(error));
        }
        const tab = isCd(image) || values.cdrom || !values.login ? "screen" : "shell";
        const obstacle = await whyUnplaced(name);
        location.hash = `#/vms/${name}/${values.start && !obstacle ? tab : ""}`;
        return obstacle;
      }
      return {
        command: isDownload ? `${command("image", "import", image, flag("--project", owner))} && ${line}` : line,
        check,
        run,
        done: `VM ${name} is created.`,
        warning: (obstacle) => obstacle && `No host can take VM ${name}, so it waits. ${obstacle}`,
      };
    },
  });
}

/** @type {(name: string, section?: string) => Promise<void>} */
export async function openEditForm(name, section) {
  const [{ definition: original, id, revision }, offers] = await Promise.all([
    request("GET /v1/definitions/{name}", { name }),
    loadOffers(name),
  ]);
  const before = valuesOf(original);
  PROPERTIES.filter((property) => property.isFixed).forEach(({ flag }) => delete before[flag]);
  // A text area has only LF as its line end.
  before["user-data"] = before["user-data"].replaceAll(/\r\n?/g, "\n");

  openForm({
    title: `Edit ${name}`,
    fields: fieldsOf(before, original.image, offers, section),
    submit: "Save",
    plan(typed) {
      const values = withUnits(typed);
      const definition = withValues(original, changed(before, values), values);
      const put = (/** @type {boolean} */ dry_run) =>
        request("PUT /v1/definitions/{name}", { name }, { definition, id, revision, dry_run });
      async function run() {
        const defined = await put(false);
        return { ...defined, adjusted: await adjust(defined.vm) };
      }
      /** @param {Awaited<ReturnType<typeof run>>} answer */
      function result({ differences, vm, adjusted }) {
        const hasGrown = vm?.phase === "running" && !("not_resized" in adjusted && adjusted.not_resized);
        const shown = differences.map((it) =>
          hasGrown && ["vcpus", "memory"].includes(it.property)
            ? { ...it, applies: /** @type {const} */ ("now"), note: null }
            : it,
        );
        const failure = "failure" in adjusted && adjusted.failure;
        return [
          h("p", shown.length ? "The VM is changed." : "The VM has these values already."),
          differenceList(shown),
          warningList(failure ? [`not yet changed in the running guest: ${failure}`] : []),
        ];
      }
      const check = () =>
        put(true).then(({ differences, warnings }) => [
          differenceList(differences),
          warningList([...warnings, ...pinWarnings(definition)]),
        ]);
      return { command: commandOf(["vm", "set", name], before, values, definition), check, run, result };
    },
  });
}

/** Opens the form that gives the stopped VM of a container another image. @param {string} name */
export async function openUpdateForm(name) {
  const [{ definition, id, revision }, { containers }] = await Promise.all([
    request("GET /v1/definitions/{name}", { name }),
    loadOffers(name),
  ]);
  const others = containers.filter((image) => image !== definition.image);
  if (!others.length) throw new Error("no other image is a container: add the new one on the page Images");

  openForm({
    title: `Update ${name}?`,
    text: `The VM gets a fresh root disk in place of that from ${definition.image}. It keeps its name, address, volumes, settings, snapshots and backups. Files outside its volumes go to the trash.`,
    fields: choice("New image", "image", others),
    submit: "Update",
    isDestructive: true,
    plan({ image }) {
      const put = (/** @type {boolean} */ dry_run) =>
        request(
          "PUT /v1/definitions/{name}",
          { name },
          { definition: { ...definition, image }, id, revision, dry_run },
        );
      return {
        command: command("vm", "set", name, "--image", image),
        check: async () => warningList((await put(true)).warnings),
        run: () => put(false),
        done: `VM ${name} has the image ${image}.`,
      };
    },
  });
}
