// Parts that several pages show.

import { commandLine, problem } from "./actions.js";
import { h } from "./dom.js";
import { NONE, bytes, duration, sentence, time } from "./format.js";
import { icon } from "./icons.js";
import { hostName, isConfined, nodes } from "./state.js";
import { eventText } from "./text.js";

const TONES = {
  good: ["ready", "running", "valid", "done", "succeeded", "live", "HA", "attached", "whole", "healthy"],
  warn: `joining pending preparing starting stopping deleting queued paused unknown migrating cordoned draining attaching
    detaching copying lagging degraded warn warning`
    .split(/\s+/)
    .concat("HA at risk", "catching up"),
  bad: ["unreachable", "failed", "rejected", "offline", "lost", "stalled", "error", "failure", "damaged", "unhealthy"],
};

/** Returns the users' word for a state of the API. @param {string} word */
export const stateText = (word) => (word === "whole" ? "in sync" : word);
/** Returns the class that colours a state. @param {string} word */
export const toneOf = (word) => Object.entries(TONES).find(([, words]) => words.includes(word))?.[0];
/** @param {string} word */
export const badge = (word) => h("span.badge", { class: toneOf(word) }, stateText(word));
/** Describes a state by its colour and shape alone, where there is no room for its word. @param {string} word */
export const dot = (word) => h("span.dot", { class: toneOf(word), role: "img", "aria-label": word, title: word });
/** @param {string[]} texts */
export const tags = (texts) => (texts.length ? h("span.tags", ...texts.map((text) => h("span.tag", text))) : NONE);
/** Describes a link to a host, or only its name for a user without that page. @type {(id: number, kind: string, text: string) => Described} */
export const hostLink = (id, kind, text) =>
  isConfined() ? h("span", { class: kind }, text) : h("a", { class: kind, href: `#/nodes/${id}` }, text);
/** @param {number | null | undefined} id */
export const nodeLink = (id) => (id == null ? NONE : hostLink(id, "whole", hostName(id)));
/** @param {string} name */
export const vmLink = (name) => h("a.name", { href: `#/vms/${name}` }, name);
export const trashLink = () => h("a", { href: "#/trash" }, "trash");
/** @type {(items: Content[]) => Content} */
export const joined = (items) => (items.length ? items.map((item, index) => [index > 0 && ", ", item]) : NONE);
/** @param {number | null | undefined} unixMs */
export const moment = (unixMs) => (unixMs == null ? NONE : h("time", time(unixMs)));
/** @param {number} unixMs */
export const ago = (unixMs) => `${duration(Date.now() - unixMs)} ago`;
/** @param {Content[]} content */
export const hint = (...content) => h("div.hint", content);

/** Describes links to the first few of many VMs. @param {string[]} names */
export const someVms = (names) => [
  joined(names.slice(0, 3).map(vmLink)),
  names.length > 3 && ` and ${names.length - 3} more`,
];

/** Returns the hosts that pass a test, for a list to choose from. @param {(node: Host) => boolean} [test] */
export const hostChoices = (test = () => true) =>
  nodes()
    .filter(test)
    .map(({ id }) => /** @type {[number, string]} */ ([id, hostName(id)]));

/** Describes the head of a page. @type {(title: Content, command: string, ...buttons: Content[]) => Described} */
export const header = (title, line, ...buttons) =>
  h("header.page", h("h1", { tabindex: -1 }, title), commandLine(line), h("div.buttons", buttons));

/** @type {(title: string | null, ...content: Content[]) => Described} */
export const card = (title, ...content) => h("section.card", { key: title }, title && h("h2", title), content);

/** Describes a card with buttons beside its title. @type {(title: string, buttons: Content, ...content: Content[]) => Described} */
export const toolCard = (title, buttons, ...content) =>
  h("section.card", { key: title }, h("div.toolbar", h("h2", title), h("div.buttons", buttons)), content);

/** Describes a place without content, and the way to some. @type {(picture: import("./icons.js").IconName, text: Content, ...buttons: Content[]) => Content} */
export const nothingYet = (picture, text, ...buttons) => [icon(picture), h("p", text), h("div.buttons", buttons)];

/** Describes pairs of a name and a value. Pairs without a value are left out. @param {Record<string, Content>} pairs */
export const facts = (pairs) =>
  h("dl", ...Object.entries(pairs).map(([name, value]) => (value || value === 0) && [h("dt", name), h("dd", value)]));

/** @type {(label: string, value: number, max: number, text: Content) => Described} */
export function meter(label, value, max, text) {
  return h("div.meter", h("span", text), h("progress", { value, max: max || 1, "aria-label": label }));
}

/** Describes work that has done some bytes of an amount that may be unknown. @type {(step: string, done?: number, total?: number | null) => Described} */
export function progress(step, done = 0, total = 0) {
  const amount = total ? `${bytes(done)} of ${bytes(total)}` : done > 0 && bytes(done);
  const bar = h("progress", { value: total ? done : null, max: total || 1, "aria-label": step });
  return h("div.meter.work", h("span", sentence(step), amount && `: ${amount}`), bar);
}

/** Describes the use of a resource in front of its reservation. @type {(used: number | null | undefined, reserved: number, capacity: number, text: Content) => Described} */
export function load(used, reserved, capacity, text) {
  const bar = (/** @type {string} */ kind, /** @type {number} */ part) =>
    h(`span.${kind}`, { style: `width: ${Math.min(100, (100 * part) / (capacity || 1))}%` });
  return h("div.meter", h("span", text), h("div.load", bar("reserved", reserved), bar("used", used ?? 0)));
}

/** Describes the content of a resource, its error, or that it is being loaded. @type {<T>(of: Resource<T>, view: (value: T) => Content) => Content} */
export function loaded({ value, error }, view) {
  if (value === undefined) return problem(error) || h("p.empty", "Loading…");
  return [problem(error), view(value)];
}

/** Describes the latest events as a short list. @type {(events: Api["EventView"][], length: number) => Described} */
export function latestEvents(events, length) {
  const items = events
    .slice(0, length)
    .map((event) => h("li", { key: event.number }, moment(event.at), h("span", eventText(event))));
  return items.length ? h("ul.events", items) : h("p.empty", "No events.");
}
