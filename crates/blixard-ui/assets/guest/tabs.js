// Tabs that reach into a guest: its shell, serial console, screen and log. They are loaded when one is opened.

import { actionButton, command, notify } from "../actions.js";
import { failureOf, request, url } from "../api.js";
import { element, h } from "../dom.js";
import { plainText } from "../format.js";
import { clause, errorText } from "../text.js";
import { startButton } from "../vm/actions.js";
import { vmState } from "../vm/state.js";
import { card, nothingYet } from "../widgets.js";
import { attach } from "./connection.js";
import { screen } from "./screen.js";
import { terminal } from "./terminal.js";

/** Length of the end of the log that is shown. */
const LOG_BYTES_MAX = 256 * 1024;
/** Most shells and consoles that stay connected. */
const SESSIONS_MAX = 6;
const LEAVE = "Ctrl-] moves the focus out.";

/** @typedef {{ frame: ReturnType<typeof attach>, view: () => Content }} Connection */
/** @typedef {Connection & { controller: AbortController, guest: string }} Session */

/**
 * Returns a tab that connects once the guest runs. It then stays, with its picture and the focus.
 * @param {(signal: AbortSignal, name: string, vm: Vm) => (vm: Vm) => Content} connect
 * @returns {Tab}
 */
const whileRunning = (connect) => (signal, name) => {
  /** @type {((vm: Vm) => Content) | undefined} */
  let view;
  return (vm) => {
    if (vm.phase === "running") view ??= connect(signal, name, vm);
    const text = [`VM ${name} is ${vmState(vm)}`, vm.reason && [": ", clause(vm.reason)], "."];
    return (
      view?.(vm) ?? card(null, h("div.empty", nothingYet("shell", text, vm.desired.power === "off" && startButton(vm))))
    );
  };
};

/** Shells and consoles that stay connected while the user looks at other pages, the one last seen at the end. @type {Map<string, Session>} */
const sessions = new Map();

/** Ends the session with a key, and makes room for another one. @param {string} key */
function endSession(key) {
  const oldest = [...sessions.keys()].slice(0, 1 - SESSIONS_MAX);
  for (const ended of sessions.has(key) ? [key] : oldest) {
    sessions.get(ended)?.controller.abort();
    sessions.delete(ended);
  }
}

/**
 * Returns a tab whose connection outlasts it. A connection that fails while its tab is closed is not opened again.
 * @param {string} kind
 * @param {(vm: Vm) => string} guestOf Changes when a connection cannot continue.
 * @param {(name: string, signal: AbortSignal) => Connection} connect
 */
const lasting = (kind, guestOf, connect) =>
  whileRunning((signal, name, first) => {
    const key = `${kind} ${name}`;
    function begin(/** @type {Vm} */ vm) {
      endSession(key);
      const controller = new AbortController();
      const begun = { controller, guest: guestOf(vm), ...connect(name, controller.signal) };
      sessions.set(key, begun);
      return begun;
    }
    const kept = sessions.get(key);
    let session = kept?.frame.isOpen() && kept.guest === guestOf(first) ? kept : begin(first);
    sessions.delete(key);
    sessions.set(key, session);

    session.frame.show();
    signal.addEventListener("abort", () => session.frame.hide(() => session.controller.abort()));
    return (vm) => {
      if (vm.phase === "running" && session.guest !== guestOf(vm)) session = begin(vm);
      return session.view();
    };
  });

/** A shell ends with a migration or a restart, and its connection may not say so. @param {Vm} vm */
const runOf = (vm) => `${vm.id} ${vm.node} ${vm.observed_run}`;

export const shell = lasting("shell", runOf, (name, signal) => {
  const view = terminal(`Shell of ${name}`, signal, [20, 5]);
  const frame = attach(`/guests/${name}/shell`, signal, view, true);
  return { frame, view: () => frame.describe(LEAVE, view.buttons()) };
});

const idOf = (/** @type {Vm} */ vm) => vm.id;

export const serial = lasting("console", idOf, (name, signal) => {
  const view = terminal(`Console of ${name}`, signal, [80, 24]);
  const frame = attach(`/guests/${name}/console`, signal, view);
  return { frame, view: () => frame.describe(`Press Enter for a prompt. ${LEAVE}`, view.buttons(), view.sizeButton()) };
});

const connectedScreen = whileRunning((signal, name) => {
  const report = (/** @type {unknown} */ error) =>
    notify(errorText(failureOf(error)), command("vm", "screen", name), "bad");
  const view = screen(`Screen of ${name}`, report);
  const frame = attach(`/guests/${name}/screen`, signal, view);
  return () => frame.describe(LEAVE, view.buttons());
});

/** @type {Tab} */
export function display(signal, name) {
  const view = connectedScreen(signal, name);
  const add = {
    command: command("vm", "set", name, "--screen"),
    run: () => request("POST /v1/vms/{name}/change", { name }, { screen: true }),
    done: `VM ${name} has a screen from its next start.`,
  };
  const offer = () => nothingYet("vm", "This VM has no screen.", actionButton("Add a screen", `to ${name}`, add));
  return (vm) => (vm.options?.screen ? view(vm) : card(null, h("div.empty", offer())));
}

/** @type {Tab} */
export function log(signal, name) {
  const shown = element(h("pre.log", { tabindex: 0, role: "log", "aria-live": "off", "aria-label": `Log of ${name}` }));
  let [decoder, text, isDrawPending] = [new TextDecoder(), "", false];
  function draw() {
    const isAtEnd = shown.scrollTop + shown.clientHeight >= shown.scrollHeight - 8;
    shown.textContent = plainText(text);
    if (isAtEnd) shown.scrollTop = shown.scrollHeight;
    isDrawPending = false;
  }
  const frame = attach(url("GET /v1/vms/{name}/logs", { name, follow: true, tail_bytes: LOG_BYTES_MAX }), signal, {
    element: shown,
    open: () => ([decoder, text] = [new TextDecoder(), ""]),
    receive(bytes) {
      text = (text + decoder.decode(bytes, { stream: true })).slice(-LOG_BYTES_MAX);
      if (!isDrawPending) requestAnimationFrame(draw);
      isDrawPending = true;
    },
  });
  return () => frame.describe("New output of the serial console appears at the end.");
}
