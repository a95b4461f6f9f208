// The fields for the properties of a VM, and the command that equals their values.

import { checkbox, choice, command, field, flag, textField } from "../../actions.js";
import { h } from "../../dom.js";
import { quote } from "../../format.js";
import { wordsField } from "../../pickers/picker.js";
import { quantityField } from "../../pickers/quantity.js";
import { poolChoices } from "../../pickers/resources.js";
import { hostName, hostWord } from "../../state.js";
import { told } from "../../text.js";
import { hostChoices } from "../../widgets.js";
import { listField } from "./lists.js";
import { PROPERTIES, SECTIONS, itemsOf, withValues } from "./properties.js";
import { selectingPolicies, usualReplicas } from "./protection.js";

/** @typedef {import("./properties.js").Property} Property */
/** @typedef {import("./lists.js").Offers} Offers */

const DEFAULT_RPO = "30s";

/** Returns the properties whose fields differ from their first values. @type {(before: Values, values: Values) => Property[]} */
export const changed = (before, values) =>
  PROPERTIES.filter(({ flag }) => flag in before && (values[flag] ?? "") !== before[flag]);

/**
 * Shows the fields that apply to a VM with its policies. Returns the form's values, without the input in hidden fields.
 * @type {(form: HTMLFormElement, name: string, before: Values, typed: Values, offers: Offers) => Values}
 */
export function showApplicable(form, name, before, typed, offers) {
  const labels = PROPERTIES.filter(({ path }) => path === "labels");
  const policies = selectingPolicies(withValues({ name, image: "" }, labels, typed), offers);
  const hasHaSetting = PROPERTIES.some(({ needs, flag }) => needs === "ha" && before[flag]);
  const isShown = {
    ha: Boolean(typed.ha) || hasHaSetting || policies.some(({ ha }) => ha),
    backup: Boolean(typed.backup),
  };
  form.toggleAttribute("data-has-policy", policies.length > 0);
  form.toggleAttribute("data-shows-ha", isShown.ha);

  const hidden = PROPERTIES.filter(({ needs }) => needs && !isShown[needs]);
  return { ...typed, ...Object.fromEntries(hidden.map(({ flag }) => [flag, before[flag] ?? ""])) };
}

/**
 * Returns the settings that the user has changed to their defaults. As with `--ha=off`, they win over policies.
 * @type {(before: Values, values: Values) => Api["PolicySetting"][]}
 */
export function chosenDefaults(before, values) {
  const isDefault = { ha: !values.ha, replicas: !Number(values.replicas), rpo: values.rpo === DEFAULT_RPO };
  const flags = changed(before, values).map(({ flag }) => flag);
  return /** @type {const} */ (["ha", "replicas", "rpo"]).filter((key) => flags.includes(key) && isDefault[key]);
}

/**
 * Returns a definition as a file has to say it, because `apply` sends no chosen defaults.
 * @type {(definition: Definition, chosen: Api["PolicySetting"][], offers: Offers) => Definition}
 */
export function withExemptions(definition, chosen, offers) {
  const given = chosen.filter((key) => selectingPolicies(definition, offers).some((policy) => policy[key]));
  if (given.length === 0) return definition;
  return { ...definition, ignore_policies: [...new Set([...(definition.ignore_policies ?? []), ...given])] };
}

/** @type {(property: Property, offers: Offers) => import("../../actions.js").Choice[]} */
function choicesOf({ choices = [] }, offers) {
  if (choices === "hosts") return [["", "no, any host"], ...hostChoices()];
  if (choices === "targets") return [["", "none"], ...offers.targets];
  return choices === "pools" ? poolChoices(offers.pools) : choices;
}

/** @type {(property: Property, values: Values, offers: Offers) => Content} */
function inputOf(property, values, offers) {
  const { label, flag: name, kind, rows, scale, picker, words } = property;
  const value = values[name];
  const placeholder = name === "replicas" ? usualReplicas(values) : property.hint;
  const needs = property.needs && `for-${property.needs}`;
  if (rows) return listField(property, rows, value, offers);
  if (scale) return quantityField(label, name, scale, { value, placeholder, kind: needs });
  if (picker) return picker(label, name, value, needs);
  if (words) return wordsField(label, name, value, words);
  if (kind === "switch") return checkbox(label, name, Boolean(value));
  if (kind === "lines" || kind === "area") return textField(label, name, value, kind === "area" ? 5 : 2);
  if (kind === "texts" || kind === "variables") return textField(label, name, value, 3);
  if (kind === "choice") return choice(label, name, choicesOf(property, offers), value);
  return field(label, name, { value, placeholder, type: kind === "number" && kind, class: needs });
}

/** Describes the fields of those properties of a section that have a value. @type {(section: string, values: Values, offers: Offers) => Content} */
export const fieldsOf = (section, values, offers) =>
  SECTIONS[section].filter(({ flag }) => flag in values).map((property) => inputOf(property, values, offers));

/** Describes a section that the user can open. @type {(section: string, values: Values, offers: Offers, attributes?: object) => Content} */
export const sectionOf = (section, values, offers, attributes) =>
  h(
    "details.wide",
    { key: section, "data-section": section, ...attributes },
    h("summary", section === "Protection" ? "Protection in detail" : section),
    h("div.fields", fieldsOf(section, values, offers)),
  );

/** Sections that every VM has, below its size and its protection. */
export const FURTHER_SECTIONS = ["General", "First boot", "Network", "Placement", "Hardware"];

/** Returns the flags that give a property its value, or nothing if there are none. @type {(property: Property, before: string, text: string, isNew: boolean) => string[] | undefined} */
function flagsOf(property, before, text, isNew) {
  const name = `--${property.flag}`;
  if (isNew && property.flag === "login") return ["--no-login"];
  if (property.set === "none") return undefined;
  if (property.kind === "switch" || ["true", "false"].includes(text))
    return [text && text !== "false" ? name : `${name}=off`];
  if (!text.trim()) return property.ifEmptied;
  if (property.choices === "hosts") return flag(name, hostWord(text));
  if (!["words", "pairs", "lines", "variables"].includes(property.kind ?? "")) return flag(name, text.trim());
  const items = itemsOf(property, text);
  const old = property.set === "replaces" ? [] : itemsOf(property, before);
  return old.every((item) => items.includes(item))
    ? items.flatMap((item) => (old.includes(item) ? [] : flag(name, item)))
    : undefined;
}

/**
 * Returns the command for a form: flags if they can say it, or else the whole definition.
 * @param {string[]} words Words before the flags of the properties.
 * @param {Values} before
 * @param {Values} values
 * @param {Definition} definition
 * @param {string[]} [lastWords]
 */
export function commandOf(words, before, values, definition, lastWords = []) {
  const flags = changed(before, values).map((property) =>
    flagsOf(property, before[property.flag], values[property.flag] ?? "", words[1] === "create"),
  );
  if (flags.every(Boolean)) return command(words, flags, lastWords);
  const file = quote(JSON.stringify({ vms: [definition] }));
  return `printf %s ${file} | ${command("apply", "-f", "-", lastWords.includes("--no-start") && "--no-start")}`;
}

/** @param {Content[]} warnings */
export const warningList = (warnings) => warnings.map((warning) => h("p.banner.warn", warning));

/** Describes the warnings in the node's answer to a definition. @param {Api["DefinedView"]} view */
export const warningsOf = ({ warnings }) => warningList(warnings.map(told));

/** Returns what a pin costs. @param {Definition} definition */
export function pinWarnings({ placement, ha }) {
  if (placement?.node == null) return [];
  const cost = `A pinned VM stays on ${hostName(placement.node)}: no drain migrates it, and`;
  return [
    ha ? `${cost} HA cannot restart it elsewhere. Remove the pin under Placement.` : `${cost} it cannot fail over.`,
  ];
}
