// The forms that change a VM, and that update a container. The node checks them while the user types.

import { choice, command, endedProtections, openForm } from "../../actions.js";
import { request } from "../../api.js";
import { h } from "../../dom.js";
import { sentence } from "../../format.js";
import { errorText, told } from "../../text.js";
import { hint } from "../../widgets.js";
import { drivesOf } from "../disks.js";
import { adjust } from "../work.js";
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
import { PROPERTIES, valuesOf, withValues } from "./properties.js";
import {
  followProtection,
  policyNote,
  presetCards,
  presetObstacle,
  protectionNotes,
  protectionWarnings,
} from "./protection.js";

/** @type {Record<Api["Applies"], string>} */
const APPLIES = {
  now: "now",
  next_start: "at the next start",
  first_boot: "at a first boot only",
  next_placement: "when it is placed anew",
  never: "never",
  unknown: "later",
};

/** @type {(differences: Api["Difference"][]) => Content} */
const differenceList = (differences) =>
  h(
    "ul.changes",
    differences.map(({ property, from, to, applies, note }) =>
      h(
        "li",
        h("strong", PROPERTIES.find(({ path }) => path === property)?.label.split(":")[0] ?? sentence(property)),
        ` ${from} → ${to} `,
        h("span.badge", { class: applies === "now" ? "good" : "warn" }, APPLIES[applies]),
        note && hint(told(note)),
      ),
    ),
  );

/** Describes the changes that a VM has got. @param {Api["DefinedView"] & { adjusted: Awaited<ReturnType<typeof adjust>> }} answer */
function changesMade({ differences, adjusted: { failure, isResized } }) {
  const shown = differences.map((difference) =>
    isResized && ["vcpus", "memory"].includes(difference.property)
      ? { ...difference, applies: /** @type {const} */ ("now"), note: null }
      : difference,
  );
  return [
    h("p", shown.length ? "The VM is changed." : "The VM has these values already."),
    differenceList(shown),
    failure && h("p.banner.warn", "Not yet changed in the running guest. ", errorText(failure)),
  ];
}

/** @type {(name: string, section?: string) => Promise<void>} */
export async function openEditForm(name, section) {
  const [{ definition: original, id, revision }, vm, offers] = await Promise.all([
    request("GET /v1/definitions/{name}", { name }),
    request("GET /v1/vms/{name}", { name }),
    loadOffers(name),
  ]);
  // An installer has a drive only while the definition lists none, so the list begins with that drive.
  const before = valuesOf({ ...original, hardware: { ...original.hardware, cds: drivesOf(vm, original) } });
  // A node without policies may not know the chosen defaults.
  const hasPolicies = offers.policies.length > 0 || Boolean(vm.options?.inherited?.length);
  PROPERTIES.filter((property) => property.isFixed).forEach(({ flag }) => delete before[flag]);
  // A text area has only LF as its line end.
  before["user-data"] = before["user-data"].replaceAll(/\r\n?/g, "\n");
  const isContainer = offers.images.some((image) => image.is_container && image.name === original.image);

  openForm({
    title: `Edit ${name}`,
    manual: "vms.md",
    isLarge: true,
    fields: [
      h("div.fields.wide.narrow", fieldsOf("Size", before, offers)),
      presetCards(before),
      ["Protection", "Container", ...FURTHER_SECTIONS].map((title) =>
        sectionOf(title, before, offers, { open: title === section, hidden: title === "Container" && !isContainer }),
      ),
    ],
    submit: "Save",
    onInput: (form, field) => followProtection(form, field, offers),
    plan(typed, form) {
      const values = showApplicable(form, name, before, typed, offers);
      // An empty list would put the installer back into its drive.
      if (vm.options?.boot_mode.cdrom) values.cd ||= "none";
      const chosen = chosenDefaults(before, values);
      const chosen_defaults = hasPolicies ? chosen : undefined;
      const definition = withValues(original, changed(before, values), values);
      const volumes = offers.volumes.filter((volume) => definition.volumes?.includes(volume.name));
      const risks = protectionWarnings(values, offers, [values.pool, ...volumes.map(({ pool }) => pool?.name ?? "")]);
      const put = (/** @type {boolean} */ dry_run) =>
        request("PUT /v1/definitions/{name}", { name }, { definition, id, revision, chosen_defaults, dry_run });
      async function losses() {
        // The node's definition has the exemptions. Its large parts protect nothing.
        const checked = (await put(true)).definition;
        return endedProtections({ definitions: [{ ...checked, first_boot: undefined, container: undefined }] });
      }
      async function run() {
        const obstacle = presetObstacle(values);
        if (obstacle) throw new Error(obstacle);
        const defined = await put(false);
        return { ...defined, adjusted: await adjust(defined.vm) };
      }
      return {
        command: commandOf(["vm", "set", name], before, values, withExemptions(definition, chosen, offers)),
        notes: [protectionNotes(values, risks), warningList(pinWarnings(definition)), policyNote(definition, offers)],
        check: () => put(true).then((view) => [differenceList(view.differences), warningsOf(view)]),
        losses,
        run,
        result: (answer) => [changesMade(answer), warningList(risks)],
      };
    },
  });
}

/** Opens the form that gives the stopped VM of a container another image. @param {string} name */
export async function openUpdateForm(name) {
  const [{ definition, id, revision }, images] = await Promise.all([
    request("GET /v1/definitions/{name}", { name }),
    request("GET /v1/images"),
  ]);
  const others = images.filter((image) => image.is_container && image.name !== definition.image);
  if (!others.length) throw new Error("no other image is a container: add the new one on the page Images");

  openForm({
    title: `Update ${name}?`,
    manual: "containers.md",
    text: `The VM gets a fresh root disk in place of that from ${definition.image}. It keeps its name, address, volumes, settings, snapshots and backups. Files outside its volumes go to the trash.`,
    fields: choice(
      "New image",
      "image",
      others.map((image) => image.name),
    ),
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
        check: async () => warningsOf(await put(true)),
        run: () => put(false),
        done: `VM ${name} has the image ${image}.`,
      };
    },
  });
}
