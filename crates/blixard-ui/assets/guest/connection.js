// The connection of a tab to a guest, and the frame around what it shows.

import { button } from "../actions.js";
import { follow } from "../api.js";
import { element, h } from "../dom.js";
import { redraw } from "../state.js";
import { errorText } from "../text.js";

/**
 * @typedef {object} View
 * @property {HTMLElement} element
 * @property {(send: (message: unknown) => void) => void} open Begins a connection.
 * @property {(bytes: Uint8Array<ArrayBuffer>) => void} receive
 */

/**
 * Connects a view to a guest, and again when the connection is lost. Returns the frame around it.
 * @param {string} address
 * @param {AbortSignal} signal
 * @param {View} view
 * @param {boolean} [canEnd] True if the user can end it, and then has to ask for a new one.
 */
export function attach(address, signal, view, canEnd) {
  /** @type {Content} */
  let text = "Connecting…";
  let [isOpen, hasEnded] = [false, false];
  /** True until the guest has got the keyboard, after its tab was opened. */
  let wantsFocus = true;
  /** Ends the connection for good. It is set while the tab is closed. @type {(() => void) | undefined} */
  let giveUp;
  /** @type {(status: Content, open: boolean, ended?: boolean) => void} */
  function set(status, open, ended = false) {
    [text, isOpen, hasEnded] = [status, open, ended];
    redraw();
  }
  function connect() {
    wantsFocus = true;
    set("Connecting…", false);
    const send = follow(address, signal, {
      onOpen() {
        view.open(send);
        set("Connected.", true);
      },
      onBytes: view.receive,
      onEnd(error) {
        const staysClosed = error ? error.kind === "forbidden" : canEnd;
        set(error ? errorText(error) : "The connection has ended.", false, staysClosed);
        giveUp?.();
        return !staysClosed;
      },
    });
  }
  connect();

  async function enlarge() {
    await (document.fullscreenElement
      ? document.exitFullscreen()
      : view.element.closest(".guest")?.requestFullscreen());
    // Where a browser has this, the guest also gets Esc and keys such as Ctrl-W.
    await /** @type {{ keyboard?: { lock: () => Promise<void> } }} */ (navigator).keyboard?.lock().catch(() => {});
    view.element.querySelector("textarea")?.focus();
  }
  /** Runs after the page is drawn, because a field that is not in the page yet cannot take the focus. */
  function focus() {
    if (!wantsFocus || !view.element.isConnected || document.querySelector("dialog")) return;
    wantsFocus = false;
    view.element.querySelector("textarea")?.focus({ preventScroll: true });
  }
  /** @type {(help: string, ...buttons: Content[]) => Content} */
  function describe(help, ...buttons) {
    if (wantsFocus && isOpen) setTimeout(focus);
    return h(
      "section.card.guest",
      h(
        "div.toolbar",
        h("p.hint", { role: "status" }, text, isOpen && ` ${help}`),
        h(
          "div.buttons",
          isOpen && buttons,
          hasEnded && button("Connect again", connect, { worksAlone: true }),
          button("Full screen", enlarge, { role: "viewer", picture: "enlarge", worksAlone: true }),
        ),
      ),
      view.element,
    );
  }
  return {
    describe,
    isOpen: () => isOpen,
    show() {
      wantsFocus = true;
      giveUp = undefined;
    },
    /** @param {() => void} end */
    hide(end) {
      giveUp = end;
      if (!isOpen) end();
    },
  };
}

/**
 * Creates the field that takes the keys for a guest. It also opens the keyboard of a phone.
 * @param {string} label
 * @param {object} handlers
 * @param {(event: KeyboardEvent) => boolean} handlers.onKey Returns true if it has used a key.
 * @param {(text: string) => void} handlers.onText
 * @param {(text: string) => void} handlers.onPaste
 */
export function keyboard(label, { onKey, onText, onPaste }) {
  const attributes = {
    "aria-label": label,
    autocapitalize: "off",
    autocomplete: "off",
    autocorrect: "off",
    spellcheck: "false",
  };
  const input = /** @type {HTMLTextAreaElement} */ (element(h("textarea", attributes)));
  // The keyboard of a phone reports Backspace only if there is text to delete.
  const reset = () => (input.value = " ");
  function takeText() {
    if (input.value) onText(input.value.slice(1).replaceAll("\n", "\r"));
    else onText("\x7f");
    reset();
  }
  input.onkeydown = input.onkeyup = (event) => {
    const isShortcut = event.metaKey || (event.ctrlKey && event.shiftKey);
    if (event.ctrlKey && (event.key === "]" || event.code === "BracketRight") && !event.altKey) {
      document.querySelector(/** @type {"a"} */ (".tabs [aria-current]"))?.focus();
      event.preventDefault();
    } else if (isShortcut && event.code === "KeyC") {
      if (event.type === "keydown") navigator.clipboard.writeText(String(getSelection()));
      event.preventDefault();
    } else if (!(isShortcut && event.code === "KeyV") && !event.isComposing && onKey(event)) {
      event.preventDefault();
    }
  };
  input.oninput = (event) => void (/** @type {InputEvent} */ (event).isComposing || takeText());
  input.addEventListener("compositionend", takeText);
  input.onfocus = () => input.setSelectionRange(1, 1);
  input.onpaste = (event) => {
    event.preventDefault();
    onPaste(event.clipboardData?.getData("text") ?? "");
  };
  reset();
  return input;
}

/** Describes a button for a guest, after which the focus is back in it. @type {(label: string, input: HTMLElement, press: () => unknown) => Described} */
export const guestButton = (label, input, press) =>
  button(
    label,
    async () => {
      input.focus({ preventScroll: true });
      await press();
    },
    { worksAlone: true },
  );
