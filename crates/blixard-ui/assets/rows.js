// A field of a form that is a table, with rows to add and to remove.

import { element, h, patch } from "./dom.js";

/**
 * @typedef {object} RowColumn
 * @property {string} title
 * @property {import("./actions.js").Choice[]} [choices] Makes it a list. It also offers the value that a row has.
 * @property {string[]} [suggestions]
 * @property {object} [attributes]
 */

/**
 * Creates the table. The form gets all its rows as one text, so it is a field like any other.
 * @param {object} options
 * @param {string} options.label
 * @param {string} options.name
 * @param {string} options.text
 * @param {RowColumn[]} options.columns
 * @param {(text: string) => string[][]} options.parse
 * @param {(rows: string[][]) => string} options.format Leaves out the rows that are not filled in.
 * @param {string} options.adds Label of the button that adds a row.
 * @param {string} [options.lacks] Text in place of that button, while the list of the first column is empty.
 */
export function rowsField({ label, name, text, columns, parse, format, adds, lacks }) {
  const value = /** @type {HTMLInputElement} */ (element(h("input", { type: "hidden", name, value: text })));
  const root = element(h("fieldset.wide.rows"));
  const pairs = (/** @type {RowColumn} */ { choices = [] }) =>
    choices.map((choice) =>
      Array.isArray(choice) ? [String(choice[0]), choice[1]] : [String(choice), String(choice)],
    );
  /** Each row keeps its key, so that its inputs stay when another row is removed. */
  const keyed = (/** @type {string[]} */ cells) => ({ key: crypto.randomUUID(), cells });
  let rows = parse(text).map(keyed);

  function report() {
    value.value = format(rows.map(({ cells }) => cells.map((cell) => cell.trim())));
    value.dispatchEvent(new Event("input", { bubbles: true }));
  }

  /** @type {(cells: string[], index: number, number: number) => Described} */
  function control(cells, index, number) {
    const column = columns[index];
    function oninput(/** @type {Event} */ event) {
      event.stopPropagation();
      cells[index] = /** @type {HTMLInputElement} */ (event.target).value;
      report();
    }
    const common = { "aria-label": `${column.title} ${number}`, oninput, onchange: oninput };
    if (!column.choices) {
      const list = column.suggestions && `${name}-${index}`;
      return h("input", { ...common, ...column.attributes, list, value: cells[index], autocomplete: "off" });
    }
    const options = pairs(column);
    if (options.every(([value]) => value !== cells[index])) options.push([cells[index], cells[index]]);
    return h(
      "select",
      common,
      options.map(([value, text]) => h("option", { value, selected: value === cells[index] }, text)),
    );
  }

  /** @param {typeof rows} changed */
  function set(changed) {
    rows = changed;
    draw();
    report();
  }

  function add() {
    const isFree = (/** @type {string[]} */ [value]) =>
      columns.length > 1 || rows.every(({ cells }) => cells[0] !== value);
    set([...rows, keyed(columns.map((column) => (pairs(column).find(isFree) ?? pairs(column)[0])?.[0] ?? ""))]);
    /** @type {HTMLElement | null} */ (root.querySelector(".row:last-of-type > *"))?.focus();
  }

  function draw() {
    const line = (/** @type {(typeof rows)[0]} */ row, /** @type {number} */ at) => {
      const remove = {
        type: "button",
        "aria-label": `Remove row ${at + 1} of ${label}`,
        onclick: () => set(rows.filter((other) => other !== row)),
      };
      return h(
        "div.row",
        { key: row.key },
        columns.map((_, index) => control(row.cells, index, at + 1)),
        h("button", remove, "×"),
      );
    };
    const suggested = (/** @type {RowColumn} */ { suggestions }, /** @type {number} */ index) =>
      suggestions &&
      h(
        "datalist",
        { id: `${name}-${index}` },
        suggestions.map((value) => h("option", { value })),
      );
    root.style.setProperty("--columns", String(columns.length));
    patch(
      root,
      h("legend", label),
      value,
      columns.map(suggested),
      columns.length > 1 &&
        rows.length > 0 &&
        h(
          "div.row.hint",
          columns.map(({ title }) => h("span", title)),
        ),
      rows.map(line),
      columns[0].choices?.length === 0 ? h("p.hint", lacks) : h("button.add", { type: "button", onclick: add }, adds),
    );
  }

  // The form sends this event when it has set the value itself.
  value.addEventListener("preset", () => {
    rows = parse(value.value).map(keyed);
    draw();
  });
  draw();
  return root;
}
