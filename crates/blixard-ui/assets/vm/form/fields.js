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
import { PROPERTIES, SECTIONS, itemsOf } from "./properties.js";
import { usualReplicas } from "./protection.js";

/** @typedef {import("./properties.js").Property} Property */
/** @typedef {import("./lists.js").Offers} Offers */

/** Returns the properties whose fields differ from their first values. @type {(before: Values, values: Values) => Property[]} */
export const changed = (before, values) =>
  PROPERTIES.filter(({ flag }) => flag in before && (values[flag] ?? "") !== before[flag]);

/** Returns the values of a form, without the input in fields that are hidden again. @type {(before: Values, typed: Values) => Values} */
export function shownValues(before, typed) {
  const hidden = PROPERTIES.filter(({ needs }) => needs && !typed[needs]);
  return { ...typed, ...Object.fromEntries(hidden.map(({ flag }) => [flag, before[flag] ?? ""])) };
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
