// Parts that several pages show.

import { commandLine } from "./actions.js";
import { h } from "./dom.js";
import { NONE, sentence, time } from "./format.js";
import { redraw } from "./state.js";

/** Rows of a table that are in the document at once. */
const PAGE_ROWS = 50;
const TONES = {
  good: ["ready", "running", "valid", "done", "live"],
  warn: ["joining", "pending", "preparing", "starting", "stopping", "deleting", "queued", "paused", "unknown"],
  bad: ["unreachable", "failed", "rejected", "offline"],
};
const collator = new Intl.Collator("en", { numeric: true });

export const badge = (word) =>
  h("span.badge", { class: Object.keys(TONES).find((tone) => TONES[tone].includes(word)) }, word);
export const tags = (texts) =>
  texts.length
    ? h(
        "span.tags",
        texts.map((text) => h("span.tag", text)),
      )
    : NONE;
export const nodeLink = (id) => (id == null ? NONE : h("a.whole", { href: `#/nodes/${id}` }, `node ${id}`));
export const vmLink = (name) => h("a.name", { href: `#/vms/${name}` }, name);
export const joined = (items) => (items.length ? items.map((item, index) => [index > 0 && ", ", item]) : NONE);
export const moment = (unixMs) => (unixMs == null ? NONE : h("time", time(unixMs)));
export const problem = (error) => error && h("p.banner.bad", { role: "alert" }, sentence(error.message));

/** Describes the head of a page, with the command that shows the same. */
export const header = (title, line, ...buttons) =>
  h("header.page", h("h1", { tabindex: -1 }, title), commandLine(line), h("div.buttons", buttons));

export const card = (title, ...content) => h("section.card", { key: title }, title && h("h2", title), content);

/** Describes pairs of a name and a value. Pairs without a value are left out. */
export const facts = (pairs) =>
  h(
    "dl",
    Object.entries(pairs).map(([name, value]) => value != null && [h("dt", name), h("dd", value)]),
  );

export function meter(label, value, max, text) {
  const bar = h("progress", { value, max: max || 1, "aria-label": label });
  return h("div.meter", h("span", text), bar);
}

/** Describes the content of a resource, its error, or that it is being loaded. */
export function loaded({ value, error }, view) {
  if (value === undefined) return problem(error) || h("p.empty", "Loading…");
  return [problem(error), view(value)];
}

/**
 * Creates a table that keeps its order, filter and page, and returns a function that describes it for given rows.
 * A column is `[title, value, cell]`: `value(row)` sorts and filters, and is shown unless there is `cell(row)`.
 * A column without `value` has buttons.
 */
export function table({ name, key, columns, empty, hasFilter }) {
  const view = { column: null, direction: 1, filter: "", page: 0 };
  const change = (fields) => {
    Object.assign(view, { page: 0 }, fields);
    redraw();
  };

  function select(rows) {
    const words = view.filter.toLowerCase().split(" ").filter(Boolean);
    const matches = (row) => {
      const text = columns
        .map(([, value]) => value?.(row) ?? "")
        .join(" ")
        .toLowerCase();
      return words.every((word) => text.includes(word));
    };
    const found = words.length ? rows.filter(matches) : rows;
    if (view.column === null) return found;
    const value = (row) => String(columns[view.column][1](row) ?? "");
    return found.toSorted((a, b) => view.direction * collator.compare(value(a), value(b)));
  }

  function heading([title, value], column) {
    if (!value) return h("th", { scope: "col" }, h("span.unseen", title));
    const order = view.column === column && (view.direction > 0 ? "ascending" : "descending");
    const onclick = () => change({ column, direction: order === "ascending" ? -1 : 1 });
    return h("th", { scope: "col", "aria-sort": order }, h("button", { onclick }, title));
  }

  function pager(page, total) {
    const turn = (label, to) => {
      const exists = to >= 0 && to * PAGE_ROWS < total;
      return h("button", { "aria-disabled": `${!exists}`, onclick: () => exists && change({ page: to }) }, label);
    };
    const range = `${page * PAGE_ROWS + 1} to ${Math.min(total, (page + 1) * PAGE_ROWS)} of ${total}`;
    return h("div.pager", h("span", { role: "status" }, range), turn("Previous", page - 1), turn("Next", page + 1));
  }

  const cell = (row, [, value, content = value]) => h("td", { class: !value && "actions" }, content(row) ?? NONE);

  return (rows) => {
    const found = select(rows);
    const page = Math.max(0, Math.min(view.page, Math.ceil(found.length / PAGE_ROWS) - 1));
    const shown = found.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS);
    const body = shown.map((row) =>
      h(
        "tr",
        { key: key(row) },
        columns.map((column) => cell(row, column)),
      ),
    );
    const oninput = ({ target }) => change({ filter: target.value });
    const label = `Filter ${name}`;
    return [
      hasFilter && h("input.filter", { type: "search", placeholder: label, "aria-label": label, oninput }),
      found.length === 0
        ? h("p.empty", rows.length ? "Nothing matches the filter." : empty)
        : h(
            "div.scroll",
            { tabindex: 0, role: "group", "aria-label": name },
            h("table", { "aria-label": name }, h("thead", h("tr", columns.map(heading))), h("tbody", body)),
          ),
      found.length > PAGE_ROWS && pager(page, found.length),
    ];
  };
}

/** Describes the latest events as a short list. */
export function latestEvents(events, length) {
  const item = (event) => h("li", { key: event.number }, moment(event.at), h("span", sentence(event.text)));
  return events.length ? h("ul.events", events.slice(0, length).map(item)) : h("p.empty", "No events.");
}
