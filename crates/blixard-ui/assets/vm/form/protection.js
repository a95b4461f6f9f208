// The presets of protection for a VM or a policy, and the warnings where a preset cannot hold.
//
// A preset only fills in the fields of the section Protection. A change of these fields selects the matching preset.

import { h } from "../../dom.js";
import { icon } from "../../icons.js";
import { preset } from "../../pickers/picker.js";
import { replicaWarnings } from "../../pickers/resources.js";
import { nightly } from "../../pickers/schedule.js";
import { hostName, projectOf, state } from "../../state.js";
import { hint } from "../../widgets.js";

/** @typedef {import("./lists.js").Offers} Offers */

const HELP_PAGE = "protection.md";
/** Least number of voters of which one may fail. */
const VOTERS_MIN = 3;

/** @type {Record<string, { title: string, text: string, picture: import("../../icons.js").IconName, ha?: true, backup?: true, lossless?: true }>} */
const PRESETS = {
  none: { title: "None", text: "The data is lost if its host is lost.", picture: "vm" },
  backup: { title: "Nightly backup", text: "You can restore last night's data.", picture: "backup", backup: true },
  ha: {
    title: "Survives the loss of a host",
    text: "Restarts by itself from a replica (HA).",
    picture: "shield",
    ha: true,
  },
  both: { title: "Both", text: "HA for lost hosts, backups for mistakes.", picture: "good", ha: true, backup: true },
  lossless: {
    title: "Loses no commit",
    text: "HA for a database. Each flush waits for a replica.",
    picture: "volume",
    ha: true,
    lossless: true,
  },
};

const isZero = (/** @type {string | undefined} */ time) => /^0+[hms]?$/.test(time ?? "");

const isDaily = (/** @type {Values} */ { every }) => !every || every.startsWith("daily");

/** Returns the preset that fields amount to, if there is one. @param {Values} values */
function presetOf(values) {
  // With a maximum loss, a degraded VM would fail over and lose commits.
  if (isZero(values.rpo)) return values.ha && isZero(values["max-loss"] || "0") ? "lossless" : undefined;
  if (!values.ha && (values.backup ? !isDaily(values) : Number(values.replicas) > 0)) return undefined;
  const matches = (/** @type {string} */ key) =>
    Boolean(PRESETS[key].ha) === Boolean(values.ha) && Boolean(PRESETS[key].backup) === Boolean(values.backup);
  return Object.keys(PRESETS).find(matches);
}

/** Describes the choice of a preset. @param {Values} values */
export function presetCards(values) {
  const cards = Object.entries(PRESETS).map(([key, { title, text, picture }]) =>
    h(
      "label",
      h("input", { type: "radio", name: "preset", value: key, checked: key === presetOf(values) }),
      h("strong", icon(picture), title),
      key === "none"
        ? [h("span.hint.without-policy", text), h("span.hint.with-policy", "Only what its policies give.")]
        : h("span.hint", text),
    ),
  );
  const help = h("a.hint", { href: `/manual/${HELP_PAGE}`, target: "_blank" }, "(which to choose?)");
  return h("fieldset.picker.wide", h("legend", "Protection ", help), h("div.options", cards));
}

/** Returns the number of replicas that an empty field means. @param {Values} values */
export const usualReplicas = (values) => (values.ha ? "1" : "0");

/** For each form: the last values of these fields that no preset has set. @type {WeakMap<HTMLFormElement, Values>} */
const ownValues = new WeakMap();

/** Returns the fields of a preset, with as many of the user's values as it allows. @type {(key: string, own: Values, targets: string[]) => Values} */
function fieldsOfPreset(key, own, targets) {
  const { ha, backup, lossless } = PRESETS[key];
  const replicas = key !== "none" && Number(own.replicas) ? own.replicas : "";
  // This preset leaves the backups as they are.
  if (lossless) return { ha: "on", replicas, rpo: "0s", "max-loss": "" };

  const target = backup ? own.backup || (targets[0] ?? "") : "";
  const rpo = isZero(own.rpo) ? "" : own.rpo;
  const fields = { ha: ha ? "on" : "", backup: target, replicas, rpo, "max-loss": own["max-loss"] };
  if (!target) return fields;
  const keepsSchedule = own.backup && (key !== "backup" || isDaily(own));
  return { ...fields, every: keepsSchedule ? own.every : nightly() };
}

/** Keeps the presets and their fields in step after an input. @type {(form: HTMLFormElement, name: string, offers: Offers) => void} */
export function followProtection(form, name, { targets }) {
  const read = () => /** @type {Values} */ (Object.fromEntries(new FormData(form)));
  const values = read();
  const own = ownValues.get(form) ?? { ...values };
  ownValues.set(form, own);
  if (name === "preset") {
    preset(form, fieldsOfPreset(values.preset, own, targets));
  } else if (["ha", "backup", "every", "replicas", "rpo", "max-loss"].includes(name)) {
    if (["replicas", "rpo", "max-loss"].includes(name)) own[name] = values[name];
    else if (name !== "ha" && values.backup) [own.backup, own.every] = [values.backup, values.every];
    for (const radio of form.querySelectorAll(/** @type {"input"} */ ("[name=preset]"))) {
      radio.checked = radio.value === presetOf(values);
    }
  }
  form.querySelector("[name=replicas]")?.setAttribute("placeholder", usualReplicas(read()));
}

/** Returns why the chosen preset cannot be saved, if it cannot. @param {Values} values */
export function presetObstacle({ preset: chosen, backup }) {
  if (!PRESETS[chosen]?.backup || backup) return undefined;
  return "There is no backup target yet. Add one on the page Backups, or choose another protection.";
}

/**
 * Returns the reasons why HA or replicas would not protect a VM.
 * @param {Values} values
 * @param {Offers} offers
 * @param {string[]} pools Pools of its disk and its volumes.
 */
export function protectionWarnings(values, offers, pools) {
  const replicas = Math.max(Number(values.replicas), Number(usualReplicas(values)));
  const warnings = [...new Set(pools)].flatMap((pool) => replicaWarnings(offers.pools, pool, replicas));
  if (!values.ha) return warnings;

  const voters = state.cluster.value?.voters ?? VOTERS_MIN;
  if (voters < VOTERS_MIN) warnings.push("HA needs three hosts, so that a majority is left after the loss of one.");
  for (const device of values.device?.split(" ") ?? []) {
    const owners = offers.devices.filter(({ name }) => name === device);
    if (owners.length !== 1) continue;
    warnings.push(`Only ${hostName(owners[0].node)} has the device ${device}, so HA cannot restart the VM elsewhere.`);
  }
  return warnings;
}

/** Describes the warnings about the protection in a form. @type {(values: Values, warnings: string[]) => Content} */
export function protectionNotes(values, warnings) {
  const all = [presetObstacle(values) ?? [], warnings].flat();
  return all.length > 0 && h("p.banner.warn", all.join(" "));
}

/** Returns the policies that select a VM. @type {(definition: Definition, offers: Offers) => Api["Policy"][]} */
export const selectingPolicies = ({ name, labels = {} }, { policies }) =>
  policies.filter(
    (policy) =>
      projectOf(policy.name) === projectOf(name) &&
      Object.entries(policy.labels).every(([key, value]) => labels[key] === value),
  );

/** Describes the policies that select a VM, because they add to the protection in the form. @type {(definition: Definition, offers: Offers) => Content} */
export function policyNote(definition, offers) {
  const selecting = selectingPolicies(definition, offers);
  const names = selecting.map((policy) => policy.name).join(", ");
  return (
    selecting.length > 0 &&
    hint(`The VM also gets the protection of ${selecting.length > 1 ? "policies" : "policy"} ${names}.`)
  );
}
