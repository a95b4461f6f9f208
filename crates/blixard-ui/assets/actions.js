// Actions of the user: forms, confirmations and their results. Each shows the command that does the same.
//
// An action is `{ command, run, done }`: a command line, a function that sends the requests, and a text for success.

import { element, h, patch } from "./dom.js";
import { quote, sentence } from "./format.js";
import { reloadAll } from "./state.js";

/** Time for which the notice of a successful action stays. Errors stay until they are closed. */
const NOTICE_MS = 12_000;
const NOTICES_MAX = 3;
let clusterFlags = [];

/** Sets the flags that make a command reach the cluster of this dashboard. */
export function setClusterFlags(flags) {
  clusterFlags = flags;
}

/** Builds a command line. Words may be nested in arrays; `null`, `undefined` and `false` are left out. */
export function command(...words) {
  const given = ["blixard", words, clusterFlags].flat(Infinity).filter((word) => word != null && word !== false);
  return given.map((word) => quote(String(word))).join(" ");
}

/** Returns the words of a flag, or none if its value is empty. */
export function flag(name, value) {
  if (value == null || value === "") return [];
  return String(value).startsWith("-") ? [`${name}=${value}`] : [name, value];
}

/** Shows text that is meant to be pasted into a shell. */
export function commandLine(text) {
  async function copy({ target }) {
    await navigator.clipboard.writeText(text);
    target.textContent = "Copied";
  }
  return h("div.command", h("code", text), h("button", { type: "button", onclick: copy }, "Copy"));
}

/** Shows the result of an action in a corner of the page. */
export function notify(text, line, isError) {
  const close = h("button.close", { "aria-label": "Close", onclick: () => notice.remove() }, "×");
  const attributes = { class: isError && "bad", role: isError && "alert" };
  const notice = element(h("div.notice", attributes, h("p", text), close, commandLine(line)));
  const notices = document.getElementById("notices");
  notices.append(notice);
  if (notices.children.length > NOTICES_MAX) notices.firstChild.remove();
  const expire = () => (notice.matches(":hover, :focus-within") ? setTimeout(expire, NOTICE_MS) : notice.remove());
  if (!isError) setTimeout(expire, NOTICE_MS);
}

/** Describes a button that carries out an action at once. `subject` completes its label for screen readers. */
export function actionButton(label, subject, action) {
  async function onclick() {
    try {
      await action.run();
      notify(action.done, action.command, false);
    } catch (error) {
      notify(sentence(error.message), action.command, true);
    }
    reloadAll();
  }
  return h("button", { "aria-label": `${label} ${subject}`, title: action.command, onclick }, label);
}

/**
 * Opens a dialog with a form. `plan(values)` returns the action for the current values of the fields. The dialog stays
 * open when the action fails, and when it has `result(answer)`, whose content then replaces the form.
 */
export function openForm({ title, text, fields, submit, isDestructive, plan }) {
  const dialog = element(h("dialog", { "aria-labelledby": "dialog-title", onclose: () => dialog.remove() }));
  const heading = h("h2", { id: "dialog-title" }, title);
  const close = (label) => h("button", { type: "button", onclick: () => dialog.close() }, label);
  const planned = () => plan(Object.fromEntries(new FormData(dialog.querySelector("form"))));
  const refresh = () => draw(planned().command);
  let [isBusy, error] = [false, null];

  function draw(line) {
    const confirm = h("button", { class: isDestructive ? "danger" : "primary", "aria-disabled": `${isBusy}` }, submit);
    const form = h(
      "form",
      { oninput: refresh, onsubmit },
      heading,
      text && h("p", text),
      fields && h("div.fields", fields),
      h("p.hint", "The same on the command line:"),
      commandLine(line),
      error && h("p.banner.bad", { role: "alert" }, sentence(error.message)),
      h("div.buttons", close("Cancel"), confirm),
    );
    patch(dialog, form);
  }

  async function onsubmit(event) {
    event.preventDefault();
    if (isBusy) return;
    const action = planned();
    [isBusy, error] = [true, null];
    refresh();
    try {
      const answer = await action.run();
      if (action.result) {
        patch(dialog, heading, action.result(answer), h("div.buttons", close("Close")));
        dialog.querySelector("button").focus();
      } else {
        dialog.close();
        notify(action.done, action.command, false);
      }
    } catch (failure) {
      [isBusy, error] = [false, failure];
      if (dialog.open) refresh();
      else notify(sentence(failure.message), action.command, true);
    }
    reloadAll();
  }

  draw("");
  refresh();
  document.body.append(dialog);
  dialog.showModal();
  // Enter must not confirm a deletion by accident.
  if (!fields) dialog.querySelector(".buttons button").focus();
}

/** Describes a button that asks before it carries out an action that cannot be undone. */
export function confirmButton(label, subject, text, action) {
  const title = `${label} ${subject}`;
  const onclick = () => openForm({ title: `${title}?`, text, submit: label, isDestructive: true, plan: () => action });
  return h("button.risky", { "aria-label": title, title: action.command, onclick }, label);
}

/** Describes an input with its label. */
export const field = (label, name, attributes) =>
  h("label", label, h("input", { name, autocomplete: "off", spellcheck: "false", ...attributes }));

/** Describes an input for several lines. */
export const textField = (label, name, text, rows) =>
  h("label.wide", label, h("textarea", { name, rows, spellcheck: "false" }, text));

/** Describes a list to choose from. Each option is a value, or a value and its text. */
export function choice(label, name, options, selected) {
  const option = ([value, text = value]) => h("option", { value, selected: value === selected }, text);
  return h(
    "label",
    label,
    h(
      "select",
      { name },
      options.map((item) => option([item].flat())),
    ),
  );
}

export const checkbox = (label, name, checked) =>
  h("label.check", h("input", { type: "checkbox", name, checked }), label);
