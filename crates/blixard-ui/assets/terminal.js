// Terminal for serial consoles: the part of VT100 and xterm that shells, pagers and editors use.
//
// A serial line cannot tell the guest a size, so the screen has the 80 by 24 cells that guests assume. Each character
// takes one cell. Sequences that set titles or reach the clipboard are ignored.

import { element, h, patch } from "./dom.js";

const [COLUMNS, ROWS] = [80, 24];
const SCROLLBACK_LINES_MAX = 1000;
/** Longest incomplete sequence that waits for its end. A longer one is shown as text. */
const SEQUENCE_CHARS_MAX = 512;
/** A control sequence with its parameters, a control string, or another escape sequence. */
const SEQUENCE = /\x1b(?:\[([0-?]*)[ -/]*([@-~])|[\]P^_][^\x07\x1b]*(?:\x07|\x1b\\)|([ -/]+[0-~]|[0-OQ-Z\\`-~]))/y;
const INCOMPLETE = /^\x1b(?:\[[0-?]*[ -/]*|[\]P^_][^\x07\x1b]*\x1b?|[ -/]*)$/;
const PALETTE = (
  "#1b212c #f47067 #6bc46d #daaa3f #6cb6ff #dcbdfb #56d4dd #d5dbe5 " +
  "#8592a3 #ff938a #8ddb8c #f2cc60 #96d0ff #eedcff #b3f0ff #ffffff"
).split(" ");
const CURSOR_KEYS = { ArrowUp: "A", ArrowDown: "B", ArrowRight: "C", ArrowLeft: "D", Home: "H", End: "F" };
const KEYS = {
  Enter: "\r",
  Backspace: "\x7f",
  Tab: "\t",
  Escape: "\x1b",
  Insert: "\x1b[2~",
  Delete: "\x1b[3~",
  PageUp: "\x1b[5~",
  PageDown: "\x1b[6~",
  F1: "\x1bOP",
  F2: "\x1bOQ",
  F3: "\x1bOR",
  F4: "\x1bOS",
  F5: "\x1b[15~",
  F6: "\x1b[17~",
  F7: "\x1b[18~",
  F8: "\x1b[19~",
  F9: "\x1b[20~",
  F10: "\x1b[21~",
};

const clamp = (value, least, most) => Math.max(least, Math.min(most, value));
const blankLines = (length) => Array.from({ length }, () => Array(COLUMNS).fill([" ", ""]));

/** Removes escape sequences and control characters, except line ends and tabs. */
export const withoutControls = (text) =>
  text.replaceAll(new RegExp(SEQUENCE.source, "g"), "").replaceAll(/[\0-\x08\x0b-\x1f\x7f]/g, "");

function indexedColour(index) {
  if (index < 16) return PALETTE[index];
  if (index >= 232) return `rgb(${Array(3).fill(8 + 10 * (index - 232))})`;
  return `rgb(${[36, 6, 1].map((step) => 51 * (Math.floor((index - 16) / step) % 6))})`;
}

/** Returns the pen after the parameters of "select graphic rendition". */
function changePen(before, codes) {
  let pen = { ...before };
  while (codes.length > 0) {
    const code = codes.shift();
    const layer = Math.floor(code / 10) % 3 === 0 ? "ink" : "paper";
    if (code === 0) pen = {};
    else if (code === 1 || code === 22) pen.isBold = code === 1;
    else if (code === 4 || code === 24) pen.isUnderlined = code === 4;
    else if (code === 7 || code === 27) pen.isInverse = code === 7;
    else if (code === 38 || code === 48) {
      pen[layer] = codes.shift() === 5 ? indexedColour(codes.shift()) : `rgb(${codes.splice(0, 3)})`;
    } else if (code === 39 || code === 49) pen[layer] = null;
    else if (code >= 30 && code < 48) pen[layer] = PALETTE[code % 10];
    else if (code >= 90 && code < 108) pen[layer] = PALETTE[8 + (code % 10)];
  }
  return pen;
}

function styleOf({ ink, paper, isBold, isUnderlined, isInverse }) {
  const [color, background] = isInverse ? [paper ?? PALETTE[0], ink ?? PALETTE[7]] : [ink, paper];
  const rules = [color && `color:${color}`, background && `background:${background}`];
  return [...rules, isBold && "font-weight:bold", isUnderlined && "text-decoration:underline"]
    .filter(Boolean)
    .join(";");
}

/** Describes a line as runs of cells with one style. */
function describeLine(cells, cursor) {
  const runs = [];
  cells.forEach(([character, style], column) => {
    const [last, isCursor] = [runs.at(-1), column === cursor];
    if (last?.style === style && !last.isCursor && !isCursor) last.text += character;
    else runs.push({ text: character, style, isCursor });
  });
  return h(
    "div",
    runs.map(({ text, style, isCursor }) => h("span", { style, class: isCursor && "cursor" }, text)),
  );
}

export class Terminal {
  #history = element(h("div"));
  #screen = element(h("div"));
  /** Lines that have left the screen since it was drawn. */
  #scrolled = [];
  #isDrawPending = false;
  #send = () => {};
  /** A console begins with earlier output. Its queries get no answers, so that looking at it types nothing. */
  #hasTyped = false;
  #decoder;
  #rest;
  #lines;
  #mainLines;
  #x;
  #y;
  #saved;
  #top;
  #bottom;
  #pen;
  #style;
  #hasCursor;
  #hasApplicationKeys;

  constructor(label) {
    // A text field receives composed characters, pasted text and the keyboards of phones.
    const input = element(h("textarea", { "aria-label": label, autocapitalize: "off", spellcheck: "false" }));
    const flush = (event) => {
      if (event.isComposing) return;
      this.#type(input.value.replaceAll("\n", "\r"));
      input.value = "";
    };
    input.addEventListener("input", flush);
    input.addEventListener("compositionend", flush);
    input.addEventListener("keydown", (event) => this.#onKey(event));
    const onclick = () => getSelection().isCollapsed && input.focus({ preventScroll: true });
    this.element = element(h("div.terminal", { onclick }, this.#history, this.#screen, input));
    this.reset(this.#send);
  }

  /** Starts a new connection, whose input goes to `send`. */
  reset(send) {
    [this.#send, this.#decoder, this.#rest, this.#hasTyped] = [send, new TextDecoder(), "", false];
    this.#clear();
    this.receive(new Uint8Array());
  }

  receive(bytes) {
    const text = this.#rest + this.#decoder.decode(bytes, { stream: true });
    let at = 0;
    while (at < text.length) {
      SEQUENCE.lastIndex = at;
      const match = SEQUENCE.exec(text);
      if (match?.[2]) this.#control(match[2], match[1]);
      else if (match) this.#escape(match[3]);
      else if (text[at] === "\x1b" && text.length - at < SEQUENCE_CHARS_MAX && INCOMPLETE.test(text.slice(at))) break;
      const taken = match?.[0] ?? String.fromCodePoint(text.codePointAt(at));
      if (!match) this.#put(taken);
      at += taken.length;
    }
    this.#rest = text.slice(at);
    this.#scrolled = this.#scrolled.slice(-SCROLLBACK_LINES_MAX);
    if (!this.#isDrawPending) requestAnimationFrame(() => this.#draw());
    this.#isDrawPending = true;
  }

  #type(text) {
    this.#hasTyped = true;
    this.#send(new TextEncoder().encode(text));
  }

  #onKey(event) {
    const { key, ctrlKey, altKey, shiftKey, metaKey } = event;
    // Ctrl-Shift-V and Shift-Insert paste, and Shift-Tab moves the focus.
    if (metaKey || event.isComposing || (shiftKey && (ctrlKey || key === "Insert" || key === "Tab"))) return;
    let text = KEYS[key];
    if (CURSOR_KEYS[key]) text = (this.#hasApplicationKeys ? "\x1bO" : "\x1b[") + CURSOR_KEYS[key];
    else if (ctrlKey && !altKey && /^[ @-_a-z]$/.test(key)) text = String.fromCharCode(key.charCodeAt(0) & 31);
    else if (altKey && !ctrlKey && /^[a-z.]$/.test(key)) text = `\x1b${key}`;
    if (!text) return;
    event.preventDefault();
    this.#type(text);
  }

  #clear() {
    [this.#lines, this.#mainLines, this.#saved] = [blankLines(ROWS), null, [0, 0]];
    [this.#x, this.#y, this.#top, this.#bottom] = [0, 0, 0, ROWS - 1];
    [this.#pen, this.#style, this.#hasCursor, this.#hasApplicationKeys] = [{}, "", true, false];
  }

  #move(x, y) {
    [this.#x, this.#y] = [clamp(x, 0, COLUMNS - 1), clamp(y, 0, ROWS - 1)];
  }

  #put(character) {
    if (character === "\r") this.#x = 0;
    else if ("\n\v\f".includes(character)) this.#lineFeed();
    else if (character === "\b") this.#move(this.#x - 1, this.#y);
    else if (character === "\t") this.#move((this.#x | 7) + 1, this.#y);
    else if (character >= " " && character !== "\x7f") {
      // The cursor waits behind the last column, so that a full line followed by a line end takes one row.
      if (this.#x === COLUMNS) this.#escape("E");
      this.#lines[this.#y][this.#x++] = [character, this.#style];
    }
  }

  #lineFeed() {
    if (this.#y !== this.#bottom) {
      this.#y = Math.min(this.#y + 1, ROWS - 1);
      return;
    }
    if (this.#top === 0 && !this.#mainLines) this.#scrolled.push(this.#lines[0]);
    this.#scroll(this.#top, 1);
  }

  /** Moves the lines from `top` to the end of the scrolling region up, or down if `count` is negative. */
  #scroll(top, count) {
    const length = clamp(Math.abs(count), 0, Math.max(0, this.#bottom + 1 - top));
    const end = this.#bottom + 1 - length;
    this.#lines.splice(count > 0 ? top : end, length);
    this.#lines.splice(count > 0 ? end : top, 0, ...blankLines(length));
  }

  #escape(name) {
    if (name === "c") this.#clear();
    else if (name === "7") this.#saved = [this.#x, this.#y];
    else if (name === "8") this.#move(...this.#saved);
    else if (name === "D" || name === "E") this.#lineFeed();
    else if (name === "M" && this.#y === this.#top) this.#scroll(this.#top, -1);
    else if (name === "M") this.#move(this.#x, this.#y - 1);
    if (name === "E") this.#x = 0;
  }

  #setMode(mode, isOn) {
    if (mode === 1) this.#hasApplicationKeys = isOn;
    else if (mode === 25) this.#hasCursor = isOn;
    else if ([47, 1047, 1049].includes(mode) && isOn !== Boolean(this.#mainLines)) {
      this.#escape(isOn ? "7" : "8");
      [this.#lines, this.#mainLines] = isOn ? [blankLines(ROWS), this.#lines] : [this.#mainLines, null];
    }
  }

  #control(name, parameters) {
    const numbers = parameters
      .replace("?", "")
      .split(";")
      .map((text) => parseInt(text, 10) || 0);
    if (/^[<-?]/.test(parameters)) {
      if ("hl".includes(name)) numbers.forEach((mode) => this.#setMode(mode, name === "h"));
      return;
    }
    const [x, y, line] = [Math.min(this.#x, COLUMNS - 1), this.#y, this.#lines[this.#y]];
    const [mode, count] = [numbers[0], numbers[0] || 1];
    const cells = Math.min(count, COLUMNS - x);
    const blank = [" ", styleOf({ paper: this.#pen.paper })];
    switch (name) {
      case "A":
        return this.#move(x, y - count);
      case "B":
        return this.#move(x, y + count);
      case "C":
        return this.#move(x + count, y);
      case "D":
        return this.#move(x - count, y);
      case "E":
        return this.#move(0, y + count);
      case "F":
        return this.#move(0, y - count);
      case "G":
        return this.#move(count - 1, y);
      case "d":
        return this.#move(x, count - 1);
      case "H":
      case "f":
        return this.#move((numbers[1] || 1) - 1, count - 1);
      case "J":
        this.#lines.forEach((other, row) => (mode === 0 ? row > y : mode > 1 || row < y) && other.fill(blank));
        return this.#control("K", parameters);
      case "K":
        return line.fill(blank, mode === 0 ? x : 0, mode === 1 ? x + 1 : COLUMNS);
      case "X":
        return line.fill(blank, x, x + cells);
      case "P":
        return line.copyWithin(x, x + cells).fill(blank, COLUMNS - cells);
      case "@":
        return line.copyWithin(x + cells, x).fill(blank, x, x + cells);
      case "L":
        return this.#scroll(y, -count);
      case "M":
        return this.#scroll(y, count);
      case "S":
        return this.#scroll(this.#top, count);
      case "T":
        return this.#scroll(this.#top, -count);
      case "s":
        return this.#escape("7");
      case "u":
        return this.#escape("8");
      case "n":
        return mode === 6 && this.#hasTyped && this.#type(`\x1b[${y + 1};${x + 1}R`);
      case "r":
        this.#top = clamp(count - 1, 0, ROWS - 1);
        this.#bottom = clamp((numbers[1] || ROWS) - 1, this.#top, ROWS - 1);
        return this.#move(0, 0);
      case "m":
        this.#pen = changePen(this.#pen, numbers);
        this.#style = styleOf(this.#pen);
    }
  }

  #draw() {
    const box = this.element;
    const isAtEnd = box.scrollTop + box.clientHeight >= box.scrollHeight - 8;
    this.#history.append(...this.#scrolled.splice(0).map((cells) => element(describeLine(cells))));
    while (this.#history.children.length > SCROLLBACK_LINES_MAX) this.#history.firstChild.remove();
    const cursor = (row) => this.#hasCursor && row === this.#y && Math.min(this.#x, COLUMNS - 1);
    patch(
      this.#screen,
      this.#lines.map((cells, row) => describeLine(cells, cursor(row))),
    );
    if (isAtEnd) box.scrollTop = box.scrollHeight;
    this.#isDrawPending = false;
  }
}
