// Tables that sort, filter, page and select their rows.

import { h } from "./dom.js";
import { NONE } from "./format.js";
import { redraw } from "./state.js";

/** Rows of a table that are in the document at once. */
const PAGE_ROWS = 50;
const collator = new Intl.Collator("en", { numeric: true });

/** Returns the text that a user sees of some content. @type {(content: Content) => string} */
function textOf(content) {
  if (Array.isArray(content)) return content.map(textOf).join("");
  if (content instanceof Node || content == null || content === false) return "";
  return typeof content === "object" ? `${textOf(content.children)} ` : String(content);
}

/** Compares numbers by size, and texts so that ci-2 comes before ci-10. @type {(a: unknown, b: unknown) => number} */
export function natural(a, b) {
  if (a === b) return 0;
  if (a == null || b == null) return Number(a != null) - Number(b != null);
  return typeof a === "number" && typeof b === "number" ? a - b : collator.compare(String(a), String(b));
}

/** Returns the query of the address. */
export const query = () => new URLSearchParams(location.hash.split("?")[1]);

/** Changes the query of the address, without a step in the browser's history. @param {Record<string, string>} values */
export function setQuery(values) {
  const all = Object.entries({ ...Object.fromEntries(query()), ...values }).filter(([, value]) => value);
  history.replaceState(null, "", location.hash.split("?")[0] + (all.length ? `?${new URLSearchParams(all)}` : ""));
}

/**
 * Creates a table, and returns a function that describes it for given rows. Its second argument is other data that
 * the cells depend on.
 * @template T
 * @param {object} options
 * @param {string} options.name
 * @param {(row: T) => string | number} options.key
 * @param {Column<T>[]} options.columns
 * @param {() => Content} options.empty
 * @param {boolean} [options.hasFilter] Also keeps filter, order and page in the address.
 * @param {boolean} [options.isDense] Gives each row one line.
 * @param {string} [options.order] Title of the column that sorts at first.
 * @param {(rows: T[]) => Content} [options.selected] Returns the buttons for selected rows.
 */
export function table({ name, key, columns, empty, hasFilter, isDense, order = "", selected }) {
  const view = { q: "", sort: "", descending: "", page: "", ...(hasFilter && Object.fromEntries(query())) };
  /** @type {Set<string | number>} */
  const chosen = new Set();
  /** Sorted rows, for as long as the inputs stay the same, and the text of each, for as long as the row does. */
  let cache = {
    inputs: /** @type {unknown[]} */ ([]),
    sorted: /** @type {T[]} */ ([]),
    texts: /** @type {Map<T, string>} */ (new Map()),
  };
  const sortTitle = () => view.sort || order;
  const content = (/** @type {T} */ row, /** @type {Column<T>} */ [, value, cell]) => (cell ?? value)?.(row);

  /** @param {Partial<typeof view>} fields */
  function change(fields) {
    Object.assign(view, { page: "" }, fields);
    if (hasFilter) setQuery({ q: view.q, sort: view.sort, descending: view.descending, page: view.page });
    redraw();
  }

  /** Begins with the earlier order, so that a few changes take few comparisons. @param {T[]} rows */
  function sort(rows) {
    const [value, direction] = [columns.find(([title]) => title === sortTitle())?.[1], view.descending ? -1 : 1];
    const earlier = new Map(cache.sorted.map((row, place) => [row, place]));
    return rows
      .map((row, index) => ({ row, index, by: value?.(row), place: earlier.get(row) ?? earlier.size }))
      .sort((a, b) => a.place - b.place)
      .sort((a, b) => direction * natural(a.by, b.by) || a.index - b.index)
      .map(({ row }) => row);
  }

  /** @type {(rows: T[], version: unknown) => T[]} */
  function find(rows, version) {
    const inputs = [version, sortTitle(), view.descending, ...rows];
    if (inputs.length !== cache.inputs.length || inputs.some((input, index) => input !== cache.inputs[index])) {
      const kept = new Set(version === cache.inputs[0] ? rows : []);
      cache = { inputs, sorted: sort(rows), texts: new Map([...cache.texts].filter(([row]) => kept.has(row))) };
    }
    const [words, { texts }] = [view.q.toLowerCase().split(" ").filter(Boolean), cache];
    function text(/** @type {T} */ row) {
      const cells = () => columns.map((column) => column[1] && textOf(content(row, column)));
      return texts.get(row) ?? texts.set(row, cells().join(" ").toLowerCase()).get(row) ?? "";
    }
    return cache.sorted.filter((row) => words.every((word) => text(row).includes(word)));
  }

  /** @param {Column<T>} column */
  function heading([title, value]) {
    if (!value) return h("th", { scope: "col" }, h("span.unseen", title));
    const sorts = sortTitle() === title && (view.descending ? "descending" : "ascending");
    const onclick = () => change({ sort: title, descending: sorts === "ascending" ? "true" : "" });
    return h("th", { scope: "col", "aria-sort": sorts }, h("button", { onclick }, title));
  }

  /** @type {(label: string, rows: T[]) => Described} */
  function selector(label, rows) {
    const checked = rows.every((row) => chosen.has(key(row)));
    function onchange() {
      rows.forEach((row) => (checked ? chosen.delete(key(row)) : chosen.add(key(row))));
      redraw();
    }
    return h("input", { type: "checkbox", "aria-label": label, checked, onchange });
  }

  /** @type {(page: number, total: number) => Described} */
  function pager(page, total) {
    const turn = (/** @type {string} */ label, /** @type {number} */ to) => {
      const exists = to >= 0 && to * PAGE_ROWS < total;
      const onclick = () => exists && change({ page: to ? `${to + 1}` : "" });
      return h("button", { "aria-disabled": `${!exists}`, onclick }, label);
    };
    const range = `${page * PAGE_ROWS + 1} to ${Math.min(total, (page + 1) * PAGE_ROWS)} of ${total}`;
    return h("div.pager", h("span", { role: "status" }, range), turn("Previous", page - 1), turn("Next", page + 1));
  }

  /** @param {T} row */
  function line(row) {
    const cells = columns.map((column) => {
      const [shown, [title, value]] = [content(row, column) ?? NONE, column];
      return h("td", { class: value ? shown === NONE && "blank" : "actions", "data-title": value && title }, shown);
    });
    const box = selected && h("td.select", selector(`Select ${columns[0][1]?.(row)}`, [row]));
    return h("tr", { key: key(row) }, box, cells);
  }

  return (/** @type {T[]} */ rows, /** @type {unknown} */ version = null) => {
    if (rows.length === 0) return h("div.empty", empty());
    const found = find(rows, version);
    const page = Math.max(0, Math.min((Number(view.page) || 1) - 1, Math.ceil(found.length / PAGE_ROWS) - 1)) | 0;
    // Rows that the filter hides are not acted on.
    const picked = chosen.size ? found.filter((row) => chosen.has(key(row))) : [];
    const oninput = (/** @type {{ target: HTMLInputElement }} */ { target }) => change({ q: target.value });
    const label = `Filter ${name}`;
    const filter = h("input.filter", {
      type: "search",
      placeholder: label,
      "aria-label": label,
      value: view.q,
      oninput,
    });
    const head = h("tr", selected && h("th.select", selector(`Select all ${name}`, found)), columns.map(heading));
    const body = found.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS).map(line);
    return [
      hasFilter &&
        h(
          "div.toolbar",
          filter,
          picked.length > 0 && h("div.buttons", `${picked.length} selected`, selected?.(picked)),
        ),
      found.length === 0
        ? h("p.empty", "Nothing matches the filter.")
        : h(
            "div.scroll",
            { tabindex: 0, role: "group", "aria-label": name },
            h("table", { "aria-label": name, class: isDense && "dense" }, h("thead", head), h("tbody", body)),
          ),
      found.length > PAGE_ROWS && pager(page, found.length),
    ];
  };
}
