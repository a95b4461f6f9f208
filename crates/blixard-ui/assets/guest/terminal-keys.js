// Translates keys and the mouse to what an xterm sends.

/** Last letter of the sequence of each key. @type {Record<string, string>} */
const LETTERS = {
  ArrowUp: "A",
  ArrowDown: "B",
  ArrowRight: "C",
  ArrowLeft: "D",
  Home: "H",
  End: "F",
  F1: "P",
  F2: "Q",
  F3: "R",
  F4: "S",
};
/** Number in the sequence of each key. @type {Record<string, number>} */
const NUMBERS = {
  Insert: 2,
  Delete: 3,
  PageUp: 5,
  PageDown: 6,
  F5: 15,
  F6: 17,
  F7: 18,
  F8: 19,
  F9: 20,
  F10: 21,
  F11: 23,
  F12: 24,
};
/** @type {Record<string, string>} */
const CONTROLS = { Enter: "\r", Tab: "\t", Backspace: "\x7f", Escape: "\x1b" };

/** Returns the character for a key with Ctrl. @param {string} key */
export function control(key) {
  if (/^[@-_a-z]$/.test(key)) return String.fromCharCode(key.charCodeAt(0) & 31);
  return { " ": "\0", "/": "\x1f", "-": "\x1f", 2: "\0", 6: "\x1e", "?": "\x7f" }[key];
}

/**
 * Returns the sequence of a key, or nothing if it is text or no key of a terminal.
 * @param {{ key: string, shiftKey?: boolean, altKey?: boolean, ctrlKey?: boolean, metaKey?: boolean }} event
 * @param {string[]} modes
 */
export function sequenceOf({ key, shiftKey, altKey, ctrlKey, metaKey }, modes) {
  const modifiers = (shiftKey ? 1 : 0) + (altKey ? 2 : 0) + (ctrlKey ? 4 : 0);
  const alt = altKey ? "\x1b" : "";
  if (metaKey) return undefined;
  if (Object.hasOwn(LETTERS, key)) {
    if (modifiers) return `\x1b[1;${modifiers + 1}${LETTERS[key]}`;
    return (/^F\d/.test(key) || modes.includes("application_keys") ? "\x1bO" : "\x1b[") + LETTERS[key];
  }
  if (Object.hasOwn(NUMBERS, key)) return `\x1b[${NUMBERS[key]}${modifiers ? `;${modifiers + 1}` : ""}~`;
  if (key === "Tab" && shiftKey) return "\x1b[Z";
  if (Object.hasOwn(CONTROLS, key)) return alt + CONTROLS[key];

  // Windows reports AltGr as Ctrl and Alt, and macOS types characters with Alt.
  const isText = ctrlKey === altKey || (altKey && navigator.userAgent.includes("Mac"));
  if (isText || [...key].length > 1) return undefined;
  return ctrlKey ? control(key) : alt + key;
}

/** Returns pasted text as a terminal sends it. @type {(text: string, modes: string[]) => string} */
export function pasted(text, modes) {
  // Control characters could end the paste, and run what follows.
  const plain = text.replaceAll(/\r?\n/g, "\r").replaceAll(/[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]/g, "");
  return modes.includes("bracketed_paste") ? `\x1b[200~${plain}\x1b[201~` : plain;
}

/** Returns the report of a button of the mouse in a cell. @type {(code: number, cell: number[], isUp: boolean, modes: string[]) => string} */
export function mouseReport(code, [column, row], isUp, modes) {
  if (modes.includes("decimal_mouse")) return `\x1b[<${code};${column + 1};${row + 1}${isUp ? "m" : "M"}`;
  // The older form has one byte for each number, and only ASCII passes unchanged.
  return Math.max(column, row) > 94
    ? ""
    : `\x1b[M${String.fromCharCode(32 + (isUp ? 3 : code), 33 + column, 33 + row)}`;
}
