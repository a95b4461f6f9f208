// Draws the screen of a guest from the rectangles of the dashboard's server, and sends it keys and the pointer.
//
// QEMU turns a keysym into the key that has it on a US keyboard. Each key is sent as the keysym of its position there,
// so the guest's own layout applies.

import { element, h } from "../dom.js";
import { pause } from "../state.js";
import { guestButton, keyboard } from "./connection.js";

const HEAD_BYTES = 12;
/** Time for each character of a text. The keyboard of a guest has a short buffer. */
const TYPING_MS = 40;
const PLAIN = "`1234567890-=[]\\;',./";
const SHIFTED = '~!@#$%^&*()_+{}|:"<>?';
const digits = (/** @type {string} */ prefix) => [..."0123456789"].map((digit) => prefix + digit).join(" ");
/** Runs of keys with consecutive keysyms, by the first one. */
const RUNS = {
  0x20: "Space",
  0x27: "Quote",
  0x2c: `Comma Minus Period Slash ${digits("Digit")}`,
  0x3b: "Semicolon IntlBackslash Equal",
  0x5b: "BracketLeft Backslash BracketRight",
  0x60: `Backquote ${[..."ABCDEFGHIJKLMNOPQRSTUVWXYZ"].map((letter) => `Key${letter}`).join(" ")}`,
  0xff08: "Backspace Tab",
  0xff0d: "Enter",
  0xff13: "Pause ScrollLock",
  0xff1b: "Escape",
  0xff50: "Home ArrowLeft ArrowUp ArrowRight ArrowDown PageUp PageDown End",
  0xff61: "PrintScreen",
  0xff63: "Insert",
  0xff67: "ContextMenu",
  0xff7f: "NumLock",
  0xff8d: "NumpadEnter",
  0xffaa: "NumpadMultiply NumpadAdd",
  0xffad: `NumpadSubtract NumpadDecimal NumpadDivide ${digits("Numpad")}`,
  0xffbe: "F1 F2 F3 F4 F5 F6 F7 F8 F9 F10 F11 F12",
  0xffe1: "ShiftLeft ShiftRight ControlLeft ControlRight CapsLock",
  0xffe9: "AltLeft AltRight MetaLeft MetaRight",
  0xffff: "Delete",
};
const KEYSYMS = new Map(
  Object.entries(RUNS).flatMap(([first, codes]) =>
    codes.split(" ").map((code, index) => [code, Number(first) + index]),
  ),
);
const keysym = (/** @type {string} */ code) => KEYSYMS.get(code) ?? 0;

/** Returns the keys that type a character on a US keyboard. @param {string} character */
function keysOf(character) {
  const named = { "\r": "Enter", "\n": "Enter", "\t": "Tab", "\x7f": "Backspace" }[character];
  if (named) return [keysym(named)];
  if (!/[ -~]/.test(character)) throw new Error(`${character} is on no US keyboard, so nothing was typed`);
  if (SHIFTED.includes(character)) return [keysym("ShiftLeft"), PLAIN.charCodeAt(SHIFTED.indexOf(character))];
  return [...(/[A-Z]/.test(character) ? [keysym("ShiftLeft")] : []), character.charCodeAt(0)];
}

/** @type {(label: string, onError: (error: unknown) => void) => import("./connection.js").View & { buttons: () => Content }} */
export function screen(label, onError) {
  /** @type {(message: unknown) => void} */
  let send = () => {};
  let typing = Promise.resolve();
  /** Keysyms of the keys that are down, by their positions. @type {Map<string, number>} */
  const held = new Map();

  function releaseAll() {
    held.forEach((key) => send({ key: [key, false] }));
    held.clear();
  }
  /** @param {number[]} keys */
  function press(keys) {
    keys.forEach((key) => send({ key: [key, true] }));
    keys.toReversed().forEach((key) => send({ key: [key, false] }));
  }
  /** @param {string} text */
  function type(text) {
    async function typeAll() {
      releaseAll();
      for (const keys of [...text.replaceAll("\r\n", "\n")].map(keysOf)) {
        if (!root.isConnected) return;
        press(keys);
        await pause(TYPING_MS);
      }
    }
    typing = typing.then(typeAll).catch(onError);
  }
  const input = keyboard(label, {
    onText: type,
    onPaste: type,
    onKey(event) {
      const isDown = event.type === "keydown";
      let key = isDown ? keysym(event.code) : held.get(event.code);
      if (!key) return false;
      // QEMU presses Caps Lock if the case of a letter does not fit Shift.
      const isUpper = event.shiftKey !== event.getModifierState("CapsLock");
      if (isDown && event.code.startsWith("Key") && isUpper) key -= 32;
      if (isDown) held.set(event.code, key);
      else held.delete(event.code);
      send({ key: [key, isDown] });
      return true;
    },
  });
  input.onblur = releaseAll;

  const canvas = /** @type {HTMLCanvasElement} */ (
    element(h("canvas", { role: "img", "aria-label": label, width: 720, height: 400 }))
  );
  const root = element(h("div.screen", canvas, input));
  /** @type {(event: MouseEvent, wheel?: number) => void} */
  function point({ clientX, clientY, buttons }, wheel = 0) {
    // The picture keeps its shape, in the middle of the canvas.
    const box = canvas.getBoundingClientRect();
    const scale = Math.min(box.width / canvas.width, box.height / canvas.height);
    const place = (/** @type {number[]} */ ...[offset, length, pixels]) =>
      Math.max(0, Math.min(pixels - 1, Math.floor((offset - length / 2) / scale + pixels / 2)));
    const mask = (buttons & 1) | ((buttons & 2) << 1) | ((buttons & 4) >> 1) | wheel;
    send({
      pointer: [
        place(clientX - box.left, box.width, canvas.width),
        place(clientY - box.top, box.height, canvas.height),
        mask,
      ],
    });
  }
  canvas.onpointerdown =
    canvas.onpointerup =
    canvas.onpointermove =
      (event) => {
        if (event.type === "pointerdown") canvas.setPointerCapture(event.pointerId);
        // A touch must not open the keyboard.
        if (event.type === "pointerdown" && event.pointerType === "mouse") input.focus({ preventScroll: true });
        point(event);
      };
  for (const kind of ["mousedown", "contextmenu"]) canvas.addEventListener(kind, (event) => event.preventDefault());
  canvas.onwheel = (event) => {
    event.preventDefault();
    [event.deltaY < 0 ? 8 : 16, 0].forEach((wheel) => point(event, wheel));
  };

  return {
    element: root,
    open(sender) {
      send = sender;
    },
    async receive(bytes) {
      const head = new DataView(bytes.buffer);
      const [width, height, left, top, columns, rows] = [0, 2, 4, 6, 8, 10].map((at) => head.getUint16(at));
      const packed = new Blob([bytes.subarray(HEAD_BYTES)]).stream();
      const pixels = await new Response(packed.pipeThrough(new DecompressionStream("deflate-raw"))).arrayBuffer();
      if (canvas.width !== width || canvas.height !== height) Object.assign(canvas, { width, height });
      if (columns && rows)
        canvas.getContext("2d")?.putImageData(new ImageData(new Uint8ClampedArray(pixels), columns), left, top);
      requestAnimationFrame(() => send("drawn"));
    },
    buttons: () => [
      h(
        "span.phone.buttons",
        guestButton("Keyboard", input, () => {}),
        ["Escape", "Tab"].map((code) => guestButton(code, input, () => press([keysym(code)]))),
      ),
      guestButton("Paste", input, async () => type(await navigator.clipboard.readText())),
      guestButton("Ctrl-Alt-Del", input, () => press(["ControlLeft", "AltLeft", "Delete"].map(keysym))),
    ],
  };
}
