// Shows the sentences of the API with the names of hosts, and their commands as code.
//
// The API calls a host "node 2". Errors and events have `parts` that mark each such mention. Other fields are released
// strings, which only `partsOf` reads. The page's own sentences and the texts of users never pass through `partsOf`.

import { failureOf } from "./api.js";
import { h } from "./dom.js";
import { sentence } from "./format.js";
import { hostName } from "./state.js";

/** @typedef {Api["TextParts"]} Parts */

/** Reads a released field of the API, such as `reason` or `advice`, into parts. @type {(field: string) => Parts} */
const partsOf = (field) =>
  field
    .split(/(?<![\w-])([Nn]ode \d+)(?![\w-])/)
    .map((words, index) => (index % 2 ? { words, node: Number(words.split(" ")[1]) } : { words }));

/** @param {Parts} parts */
const join = (parts) => parts.map(({ words, node }) => (node == null ? words : hostName(node))).join("");

/** Begins a sentence with a capital letter, unless it begins with a host. @type {(parts: Parts) => Parts} */
const capitalised = (parts) => parts.map((part, index) => (index ? part : { ...part, words: sentence(part.words) }));

/** Describes a text in which backticks mark commands. @type {(text: string) => Content} */
export const prose = (text) => text.split(/`([^`]*)`/).map((piece, index) => (index % 2 ? h("code", piece) : piece));

/** Describes a released field within a sentence. @param {string} field */
export const clause = (field) => prose(join(partsOf(field)));

/** Describes a released field as a sentence. @param {string} field */
export const told = (field) => prose(join(capitalised(partsOf(field))));

/** Returns a released field as a plain sentence, for a tooltip or a sort order. @param {string} field */
export const plainSentence = (field) => join(capitalised(partsOf(field))).replaceAll("`", "");

/** @typedef {{ message: string, kind?: string, parts?: Api["FaultParts"] | null }} Fault */

/** @type {(fault: Fault) => Parts} */
function partsOfFault({ message, kind, parts }) {
  if (parts) return parts.message;
  // The message of a failed connection between hosts is a released string. Other messages may quote the user's input.
  return kind === "unavailable" ? partsOf(message) : [{ words: message }];
}

/** Describes an error as a sentence. @param {Fault} fault */
export const errorText = (fault) => prose(join(capitalised(partsOfFault(fault))));

/** Returns the message of an error, for use within the message of another error. @param {Fault} fault */
export const messageOf = (fault) => join(partsOfFault(fault));

/** Returns an error whose message ends with further sentences. @type {(error: unknown, remarks: string[]) => unknown} */
export function withRemarks(error, remarks) {
  if (remarks.length === 0) return error;
  return new Error([messageOf(failureOf(error)).replace(/\.?$/, "."), ...remarks].join(" "));
}

/** Returns a released field, for use within the message of an error. @param {string} field */
export const messageOfField = (field) => join(partsOf(field));

/** Describes an event as a sentence. @param {Api["EventView"]} event */
export const eventText = ({ text, parts }) => prose(join(capitalised(parts ?? [{ words: text }])));
