// Actions of the user: buttons, forms, confirmations and their results. Each shows the command that does the same.

import { failureOf, request } from "./api.js";
import { element, h, patch } from "./dom.js";
import { quote } from "./format.js";
import { icon } from "./icons.js";
import { manualLink } from "./manual.js";
import { hasMajority, may, projectOf, redraw, reloadAll } from "./state.js";
import { errorText, told } from "./text.js";

/** Time for which the notice of a successful action stays. Warnings and errors stay until they are closed. */
const NOTICE_MS = 12_000;
const NOTICES_MAX = 3;
/** Pause in the typing after which the node checks a form. */
const CHECK_AFTER_MS = 300;
/** @type {string[]} */
let clusterFlags = [];

/** Sets the flags that make a command reach the cluster of this dashboard. @param {string[]} flags */
export function setClusterFlags(flags) {
  // The pages write each name with its project, so the flag would change the meaning of a name without one.
  clusterFlags = flags.filter((word, index) => word !== "--project" && flags[index - 1] !== "--project");
}

/**
 * Builds a command line. Words may be nested in arrays; `null`, `undefined` and `false` are left out.
 * @param {unknown[]} words
 */
export function command(...words) {
  const given = ["blixard", words, clusterFlags].flat(5).filter((word) => word != null && word !== false);
  return given.map((word) => quote(String(word))).join(" ");
}

/** Returns the words of a flag, or none if its value is empty. @type {(name: string, value: unknown) => string[]} */
export function flag(name, value) {
  if (value == null || value === "") return [];
  return String(value).startsWith("-") ? [`${name}=${value}`] : [name, String(value)];
}

/** Shows text that is meant to be pasted into a shell. @param {string} text */
export function commandLine(text) {
  async function copy(/** @type {{ target: HTMLElement }} */ { target }) {
    await navigator.clipboard.writeText(text);
    target.textContent = "Copied";
  }
  // A browser would break a line between the dashes of a flag.
  const words = text.split(/((?<= )--[a-z-]+)/).map((part, index) => (index % 2 ? h("span.whole", part) : part));
  return h("div.command", h("code", words), h("button", { type: "button", onclick: copy }, "Copy"));
}

/** @param {Failure | null | undefined} error */
export const problem = (error) => error && h("p.banner.bad", { role: "alert" }, errorText(error));

/**
 * Shows the result of an action in a corner of the page, with a button for the action that undoes it.
 * @type {(text: Content, line: string, tone: "good" | "warn" | "bad", undo?: Action) => void}
 */
export function notify(text, line, tone, undo) {
  const close = h("button.close", { "aria-label": "Close", onclick: () => notice.remove() }, "×");
  const undoButton =
    undo && actionButton("Undo", "", { ...undo, run: (say) => undo.run(say).then(() => notice.remove()) });
  const attributes = { class: tone, role: tone !== "good" && "alert" };
  const notice = element(h("div.notice", attributes, h("p", text), close, undoButton, commandLine(line)));
  const notices = /** @type {HTMLElement} */ (document.getElementById("notices"));
  notices.append(notice);
  if (notices.children.length > NOTICES_MAX) notices.firstChild?.remove();
  /** @type {() => unknown} */
  const expire = () => (notice.matches(":hover, :focus-within") ? setTimeout(expire, NOTICE_MS) : notice.remove());
  if (tone === "good") setTimeout(expire, NOTICE_MS);
}

/** Returns the project of the VM whose page is open. */
function projectOfPage() {
  const name = /^#\/vms\/([^/?]+)/.exec(location.hash)?.[1];
  return name && projectOf(name);
}

/**
 * Describes a button. It is disabled for a user without its role and while there is no majority, and shows why `onclick` has failed.
 * @param {string} label
 * @param {() => unknown} onclick
 * @param {object} [options]
 * @param {string} [options.subject] Completes the label for screen readers.
 * @param {Role} [options.role]
 * @param {string} [options.project] Project in which the role suffices. On the page of a VM, the default is its project.
 * @param {"primary" | "risky" | false} [options.kind]
 * @param {import("./icons.js").IconName} [options.picture]
 * @param {string} [options.title]
 * @param {boolean} [options.worksAlone] True if one host can carry it out, without a majority.
 */
export function button(label, onclick, { subject, role = "operator", project, kind, picture, title, worksAlone } = {}) {
  let obstacle = "";
  if (!may(role, project ?? projectOfPage())) obstacle = `This needs the role ${role}.`;
  else if (!hasMajority() && !worksAlone) obstacle = "This needs a majority of the hosts.";
  async function press() {
    if (obstacle) return;
    try {
      await onclick();
    } catch (error) {
      notify(errorText(failureOf(error)), title ?? command("doctor"), "bad");
    }
  }
  const attributes = {
    key: label,
    type: "button",
    class: kind,
    "aria-label": subject && `${label} ${subject}`,
    "aria-disabled": Boolean(obstacle) && "true",
    title: obstacle || title,
    onclick: press,
  };
  return h("button", attributes, picture && icon(picture), label);
}

/** For each button that acts at once: a function that asks first. @type {WeakMap<Described, () => void>} */
export const confirmations = new WeakMap();

/**
 * Describes a button that carries out an action at once.
 * @type {(label: string, subject: string, action: Action, picture?: import("./icons.js").IconName) => Described}
 */
export function actionButton(label, subject, action, picture) {
  async function run() {
    await action.run(() => {}).finally(reloadAll);
    notify(action.done ?? "Done.", action.command, "good");
  }
  const described = button(label, run, {
    subject,
    role: action.role,
    project: action.project,
    title: action.command,
    picture,
    worksAlone: action.worksAlone,
  });
  confirmations.set(described, () => openForm({ title: `${label} ${subject}?`, submit: label, plan: () => action }));
  return described;
}

/**
 * Describes a button that asks before it carries out an action. `isHarmless` is for one that can be undone.
 * @type {(label: string, subject: string, text: Content, action: Action, isHarmless?: boolean) => Described}
 */
export function confirmButton(label, subject, text, action, isHarmless) {
  const form = { title: `${label} ${subject}?`, text, submit: label, isDestructive: !isHarmless, plan: () => action };
  const { role, project, command: title, worksAlone } = action;
  const kind = !isHarmless && "risky";
  return button(label, () => openForm(form), { subject, role, project, title, worksAlone, kind });
}

/** Describes a button that opens a list of further buttons. @type {(subject: string, ...buttons: Content[]) => Described} */
export function menu(subject, ...buttons) {
  /** @typedef {{ currentTarget: HTMLDetailsElement, target: Element, relatedTarget?: Node, key?: string }} MenuEvent */
  const close = (/** @type {MenuEvent} */ { currentTarget }) => void (currentTarget.open = false);
  const handlers = {
    onclick: (/** @type {MenuEvent} */ event) => void (event.target.closest("button") && close(event)),
    onkeydown: (/** @type {MenuEvent} */ event) => void (event.key === "Escape" && close(event)),
  };
  return h("details.menu", handlers, h("summary", { "aria-label": `More for ${subject}` }, "More"), h("div", buttons));
}

addEventListener("click", ({ target }) => {
  for (const open of document.querySelectorAll(".menu[open]")) {
    if (!open.contains(/** @type {Node} */ (target))) open.removeAttribute("open");
  }
});

/**
 * Returns a sentence for each protection that a change would end.
 * @type {(proposal: Api["Proposal"]) => Promise<string[]>}
 */
export async function endedProtections(proposal) {
  try {
    return await request("POST /v1/ended-protections", {}, proposal);
  } catch (error) {
    if (failureOf(error).kind === "unavailable") throw error;
    // An older node lacks the route. The change itself gets any other refusal, in the words that fit it.
    return [];
  }
}

/** Restores a deleted VM or volume from its best entry, and never replaces present disks. @param {string} id */
export async function restoreDeleted(id) {
  const { replaces } = await request("POST /v1/trash/restore", {}, { entry: id });
  if (replaces) throw new Error("this would replace present disks, so restore it on its own on the page Trash");
  return request("POST /v1/trash/restore", {}, { entry: id, is_confirmed: true });
}

/** Returns the action that brings a deleted VM or volume back from the trash. @type {(id: string, name: string) => Action} */
export const restoreFromTrash = (id, name) => ({
  command: command("trash", "restore", name),
  run: () => restoreDeleted(id),
  done: `${name} is back from the trash.`,
  project: projectOf(name),
});

/** Opens a dialog, and returns its element. @param {string} [kind] */
export function openDialog(kind) {
  const attributes = { class: kind, "aria-labelledby": "dialog-title", onclose: () => (dialog.remove(), redraw()) };
  const dialog = /** @type {HTMLDialogElement} */ (element(h("dialog", attributes)));
  document.body.append(dialog);
  return dialog;
}

/** Opens a dialog that stands in for a form while the node answers. @type {(title: string, text: string) => HTMLDialogElement} */
export function openWaitingDialog(title, text) {
  const dialog = openDialog();
  const close = h("button", { type: "button", onclick: () => dialog.close() }, "Close");
  const body = h("div.body", h("p", { role: "status" }, text));
  patch(dialog, h("h2", { id: "dialog-title" }, title), body, h("div.buttons", close));
  dialog.showModal();
  return dialog;
}

/**
 * Opens a dialog with a form. It stays open when the action fails, and when that has a `result`.
 * @template T
 * @param {object} form
 * @param {string} form.title
 * @param {string} [form.manual] Page of the manual.
 * @param {Content} [form.text]
 * @param {Content} [form.fields]
 * @param {string} form.submit
 * @param {boolean} [form.isDestructive]
 * @param {boolean} [form.isLarge]
 * @param {(values: Values, form: HTMLFormElement) => Action<T>} form.plan Returns the action for the fields' values.
 * @param {(form: HTMLFormElement, name: string) => void | Promise<void>} [form.onInput] Changes fields that depend on
 * another.
 */
export function openForm({ title, manual, text, fields, submit, isDestructive, isLarge, plan, onInput }) {
  const dialog = openDialog(isLarge ? "large" : undefined);
  const heading = h("div.toolbar", h("h2", { id: "dialog-title" }, title), manual && manualLink(manual));
  const close = (/** @type {string} */ label) => h("button", { type: "button", onclick: () => dialog.close() }, label);
  const form = () => /** @type {HTMLFormElement} */ (dialog.querySelector("form"));
  const planned = () => plan(/** @type {Values} */ (Object.fromEntries(new FormData(form()))), form());
  let [line, isBusy, timer, version] = ["", false, 0, 0];
  /** Result of the check, or the progress or error of the action. @type {Content} */
  let status;
  /** @type {Content} */
  let notes;
  /** Sentences about ended protections that the form shows. @type {string[]} */
  let losses = [];
  /** @type {string | undefined} */
  let destructiveLabel;
  let hasInput = false;
  let isChecking = false;
  /** Ends when `onInput` has changed the fields, with its errors. @type {Promise<unknown[]>} */
  let changing = Promise.resolve([]);

  function draw() {
    const kind = isDestructive || destructiveLabel || losses.length > 0 ? "danger" : "primary";
    const confirm = h("button", { class: kind, "aria-disabled": `${isBusy}` }, destructiveLabel ?? submit);
    const buttons = h("div.buttons", close(isBusy ? "Close" : "Cancel"), confirm);
    const warning = losses.length > 0 && h("p.banner.warn.losses", told(losses.join(" ")));
    const foot = h("footer", h("div.status", { role: "status" }, warning, status, notes), commandLine(line), buttons);
    // A field of a closed section cannot show its problem.
    const reveal = (/** @type {Event} */ { target }) =>
      /** @type {Element} */ (target).closest("details")?.setAttribute("open", "");
    const body = h("div.body", text && h("p", text), fields && h("div.fields", fields));
    patch(
      dialog,
      h("form", { "aria-busy": `${isChecking}`, oninput, onchange: oninput, onsubmit }, heading, body, foot),
    );
    dialog.querySelectorAll("input").forEach((input) => (input.oninvalid = reveal));
  }

  /** @param {Content} content */
  function say(content) {
    status = content;
    draw();
  }

  /** @param {Event} [event] */
  function oninput(event) {
    hasInput ||= Boolean(event);
    const change = event && onInput?.(form(), /** @type {HTMLInputElement} */ (event.target).name);
    if (change) follow(change);
    replan(event ? CHECK_AFTER_MS : 0);
  }

  /** Shows the fields that `onInput` changes later, or why it could not. @param {Promise<void>} change */
  function follow(change) {
    const earlier = changing;
    changing = change.then(
      () => earlier.then(() => []),
      (error) => [error],
    );
    changing.then(([error]) => {
      if (isBusy || !dialog.open) return;
      if (error) say(problem(failureOf(error)));
      else replan(CHECK_AFTER_MS);
    });
  }

  /** @param {number} checkAfterMs */
  function replan(checkAfterMs) {
    const action = planned();
    const own = ++version;
    line = action.command;
    notes = action.notes;
    destructiveLabel = action.destructiveLabel;
    isChecking = Boolean(action.check ?? action.losses);
    draw();
    // Before any input, the user has made no mistake. So a refusal is only a note then.
    const refusal = (/** @type {Failure} */ error) =>
      hasInput ? problem(error) : h("p.banner.warn", errorText(error));
    async function check() {
      const isValid = form().matches(":valid");
      const result = isValid ? await action.check?.().catch(refusal) : null;
      // A failure to list the losses shows when the form is submitted, which asks again.
      const ended = isValid ? await action.losses?.().catch(() => []) : [];
      if (own !== version || isBusy) return;
      isChecking = false;
      losses = ended ?? [];
      say(result);
    }
    clearTimeout(timer);
    if (isChecking) timer = setTimeout(check, checkAfterMs);
  }

  /** @param {Event} event */
  async function onsubmit(event) {
    event.preventDefault();
    if (isBusy) return;
    isBusy = true;
    version += 1;
    clearTimeout(timer);
    const [stale] = await changing;
    const action = planned();
    line = action.command;
    notes = null;
    isChecking = false;
    say(null);
    try {
      if (stale) throw stale;
      const shown = losses;
      losses = (await action.losses?.()) ?? [];
      if (losses.some((sentence) => !shown.includes(sentence))) {
        // The user was faster than the check, or the cluster has changed since.
        isBusy = false;
        if (!dialog.open) throw new Error(`nothing is changed, because this needs a confirmation. ${losses.join(" ")}`);
        notes = action.notes;
        return say(h("p.hint", `Nothing is changed yet. Click ${submit} again to confirm.`));
      }
      const answer = await action.run(say);
      if (action.result) {
        patch(dialog, heading, h("div.body", action.result(answer)), h("div.buttons", close("Close")));
        dialog.querySelector("button")?.focus();
      } else {
        dialog.close();
        const warning = action.warning?.(answer);
        notify(warning || (action.done ?? "Done."), action.command, warning ? "warn" : "good", action.undo);
      }
    } catch (error) {
      isBusy = false;
      if (dialog.open) say(problem(failureOf(error)));
      else notify(errorText(failureOf(error)), action.command, "bad");
    }
    reloadAll();
  }

  draw();
  oninput();
  dialog.showModal();
  // Without fields, the focus is on Cancel: Enter must not confirm a deletion by accident.
  const first = fields ? ".fields :is(input:not([type=hidden], [type=radio]), select, textarea)" : ".buttons button";
  dialog.querySelector(/** @type {"input"} */ (first))?.focus();
}

/** Describes an input with its label, which gets the attribute `class`. @type {(label: string, name: string, attributes?: Record<string, unknown>) => Described} */
export const field = (label, name, { class: kind, ...attributes } = {}) =>
  h("label", { class: kind }, label, h("input", { name, autocomplete: "off", spellcheck: "false", ...attributes }));

/** Describes an input for several lines. @type {(label: string, name: string, text: string, rows: number) => Described} */
export const textField = (label, name, text, rows) =>
  h("label.wide", label, h("textarea", { name, rows, spellcheck: "false" }, text));

/** @typedef {string | number | [string | number, string]} Choice A value, or a value and its text. */

/** Describes a list to choose from. @type {(label: string, name: string, options: Choice[], selected?: unknown) => Described} */
export function choice(label, name, options, selected) {
  const pairs = options.map((option) => (Array.isArray(option) ? option : [option, option]));
  // A value from the command line stays available, although the list lacks it.
  if (typeof selected === "string" && selected && pairs.every(([value]) => `${value}` !== selected)) {
    pairs.push([selected, selected]);
  }
  const items = pairs.map(([value, text]) => h("option", { value, selected: `${value}` === `${selected}` }, text));
  return h("label", label, h("select", { name }, items));
}

/** @type {(label: string, name: string, checked?: boolean) => Described} */
export const checkbox = (label, name, checked) =>
  h("label.check", h("input", { type: "checkbox", name, checked }), label);
