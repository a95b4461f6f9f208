// Tabs that reach into a guest: its log, its serial console and its screen.

import { actionButton, command } from "../actions.js";
import { call, follow, path } from "../api.js";
import { element, h } from "../dom.js";
import { sentence } from "../format.js";
import { redraw } from "../state.js";
import { Terminal, withoutControls } from "../terminal.js";
import { Screen } from "../vnc.js";
import { card } from "../widgets.js";

/** Length of the end of the log that is shown. */
const LOG_BYTES_MAX = 256 * 1024;
const LEAVE = "Click or tab into it to type. Ctrl-] moves the focus out.";

/** Feeds a stream to `sink.receive(bytes)`, after `sink.reset(send)` for each connection. Returns its status. */
function attach(url, signal, sink) {
  const status = { isOpen: false, text: "Connecting…" };
  const set = (isOpen, text) => {
    Object.assign(status, { isOpen, text });
    redraw();
  };
  const send = follow(url, signal, {
    onOpen() {
      sink.reset(send);
      set(true, "Connected.");
    },
    onBytes: (bytes) => sink.receive(bytes),
    onEnd: (error) => set(false, error ? sentence(error.message) : "The connection has ended."),
  });
  return status;
}

const statusLine = ({ isOpen, text }, hint, ...buttons) =>
  h("div.toolbar", h("p.hint", { role: "status" }, text, isOpen && ` ${hint}`), buttons);

/** Moves the focus out of an element that takes all other keys. */
function leaveOnShortcut(target) {
  function onKey(event) {
    if (!event.ctrlKey || (event.key !== "]" && event.code !== "BracketRight")) return;
    event.preventDefault();
    event.stopImmediatePropagation();
    document.querySelector(".tabs [aria-current]").focus();
  }
  target.addEventListener("keydown", onKey, { capture: true });
}

export function logTab(signal, name) {
  const log = element(h("pre.log", { tabindex: 0, role: "log", "aria-live": "off", "aria-label": `Log of ${name}` }));
  let [decoder, text, isDrawPending] = [null, "", false];
  function draw() {
    const isAtEnd = log.scrollTop + log.clientHeight >= log.scrollHeight - 8;
    log.textContent = withoutControls(text);
    if (isAtEnd) log.scrollTop = log.scrollHeight;
    isDrawPending = false;
  }
  const status = attach(path`/v1/vms/${name}/logs?follow=true&tail_bytes=${LOG_BYTES_MAX}`, signal, {
    reset: () => ([decoder, text] = [new TextDecoder(), ""]),
    receive(bytes) {
      text = (text + decoder.decode(bytes, { stream: true })).slice(-LOG_BYTES_MAX);
      if (!isDrawPending) requestAnimationFrame(draw);
      isDrawPending = true;
    },
  });
  return () => card(null, statusLine(status, "New output of the serial console appears at the end."), log);
}

export function consoleTab(signal, name) {
  const terminal = new Terminal(`Console of ${name}`);
  leaveOnShortcut(terminal.element);
  const status = attach(path`/v1/vms/${name}/console`, signal, terminal);
  return () => card(null, statusLine(status, LEAVE), terminal.element);
}

export function screenTab(signal, name) {
  let status;
  const screen = new Screen(`Screen of ${name}`, (error) => {
    Object.assign(status, { isOpen: false, text: sentence(error.message) });
    redraw();
  });
  leaveOnShortcut(screen.element);
  const add = actionButton("Add a screen", `to ${name}`, {
    command: command("vm", "set", name, "--screen"),
    run: () => call("POST", path`/v1/vms/${name}/change`, { screen: true }),
    done: `VM ${name} has a screen from its next start.`,
  });
  const reboot = h("button", { onclick: () => screen.press("ControlLeft", "AltLeft", "Delete") }, "Send Ctrl-Alt-Del");
  return (vm) => {
    if (!vm.options?.screen) return card(null, h("p.empty", "This VM has no screen. ", add));
    status ??= attach(path`/v1/vms/${name}/screen`, signal, screen);
    return card(null, statusLine(status, LEAVE, status.isOpen && reboot), status.isOpen && screen.element);
  };
}
