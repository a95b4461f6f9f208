// A field of a form that consists of several controls. The form gets its value as one text, in the syntax of the flag.

import { element, h, patch } from "../dom.js";

/**
 * Describes controls that edit one property of a model.
 * @typedef {object} Controls
 * @property {<T>(label: string, model: T, key: keyof T, attributes?: object) => Described} input
 * @property {<T>(label: string, model: T, key: keyof T, choices: [string, string][]) => Described} select
 * @property {(label: string, change: () => unknown, attributes?: object) => Described} button
 */

/**
 * Creates the field. The form sends the event `preset` to its hidden input after it has set the value itself.
 * @template M
 * @param {object} options
 * @param {string} options.label
 * @param {string} options.name
 * @param {string} options.text
 * @param {string} [options.kind] Classes of the field.
 * @param {(text: string) => M} options.parse
 * @param {(model: M) => string} options.format
 * @param {(model: M, controls: Controls) => Content} options.view
 */
export function picker({ label, name, text, kind, parse, format, view }) {
  const value = /** @type {HTMLInputElement} */ (element(h("input", { type: "hidden", name, value: text })));
  const root = element(h("fieldset.picker", { class: kind }));
  let model = parse(text);
  // An input keeps what the user has typed, so a preset value needs new inputs.
  let generation = 0;

  function report() {
    value.value = format(model);
    draw();
    value.dispatchEvent(new Event("input", { bubbles: true }));
  }

  /** @type {(label: string, owner: any, key: PropertyKey) => object} */
  function bound(label, owner, key) {
    function oninput(/** @type {Event} */ event) {
      event.stopPropagation();
      const control = /** @type {HTMLInputElement} */ (event.target);
      owner[key] = control.type === "checkbox" ? control.checked : control.value;
      report();
    }
    return { key, "aria-label": label, oninput, onchange: oninput };
  }

  /** @type {Controls} */
  const controls = {
    input: (label, owner, key, attributes) =>
      h("input", { ...bound(label, owner, key), value: owner[key], autocomplete: "off", ...attributes }),
    select(label, owner, key, choices) {
      const chosen = String(owner[key]);
      // A value from the command line stays available, although the list lacks it.
      const all = choices.some(([choice]) => choice === chosen) ? choices : [...choices, [chosen, chosen]];
      const options = all.map(([choice, words]) => h("option", { value: choice, selected: choice === chosen }, words));
      return h("select", bound(label, owner, key), options);
    },
    button(label, change, attributes) {
      function onclick() {
        change();
        report();
      }
      return h("button", { type: "button", onclick, ...attributes }, label);
    },
  };

  function draw() {
    patch(root, h("legend", label), value, h("div.parts", { key: generation }, view(model, controls)));
  }

  value.addEventListener("preset", () => {
    model = parse(value.value);
    generation += 1;
    draw();
  });
  draw();
  return root;
}

/** Creates a field with a checkbox for each word. @type {(label: string, name: string, text: string, words: [string, string][]) => HTMLElement} */
export const wordsField = (label, name, text, words) =>
  picker({
    label,
    name,
    text,
    kind: "wide",
    parse: (text) => Object.fromEntries(words.map(([word]) => [word, text.split(" ").includes(word)])),
    format: (chosen) => words.flatMap(([word]) => (chosen[word] ? word : [])).join(" "),
    view: (chosen, { input }) =>
      words.map(([word, title]) =>
        h("label.check", input(title, chosen, word, { type: "checkbox", checked: chosen[word] }), title),
      ),
  });

/** Sets fields of a form. @type {(form: HTMLFormElement, values: Values) => void} */
export function preset(form, values) {
  for (const [name, value] of Object.entries(values)) {
    const input = /** @type {HTMLInputElement | null} */ (form.elements.namedItem(name));
    if (!input) continue;
    if (input.type === "checkbox") input.checked = Boolean(value);
    else input.value = value;
    input.dispatchEvent(new Event("preset"));
  }
}
