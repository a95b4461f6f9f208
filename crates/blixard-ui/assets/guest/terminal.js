// Draws the terminal that the dashboard's server emulates, and sends it keys.

import { element, h, patch } from "../dom.js";
import { guestButton, keyboard } from "./connection.js";
import { control, mouseReport, pasted, sequenceOf } from "./terminal-keys.js";

/** Most characters in one message. */
const MESSAGE_CHARS_MAX = 65_536;
/** Keys that a phone lacks. */
const EXTRA_KEYS = { Esc: "Escape", Tab: "Tab", "←": "ArrowLeft", "↓": "ArrowDown", "↑": "ArrowUp", "→": "ArrowRight" };

/** @typedef {[text: string, cells: number, ink: number, paper: number, styles: string[]]} Span */
/** @typedef {{ columns: number, rows: number, lines: Record<string, Span[]>, cursor: number[] | null, modes: string[] }} Frame */

const colour = (/** @type {number} */ rgb) => `#${rgb.toString(16).padStart(6, "0")}`;
const span = (/** @type {Span} */ [text, cells, ink, paper, styles]) =>
  h(
    "span",
    {
      class: styles.join(" "),
      style: `width:calc(${cells} * var(--cell));color:${colour(ink)};background:${colour(paper)}`,
    },
    text,
  );

/**
 * @param {string} label
 * @param {AbortSignal} signal
 * @param {number[]} least Least columns and rows. A smaller window scrolls.
 */
export function terminal(label, signal, [columnsMin, rowsMin]) {
  /** @type {(message: unknown) => void} */
  let send = () => {};
  /** @type {Frame} */
  let frame = { columns: 80, rows: 24, lines: {}, cursor: null, modes: [] };
  let [size, holdsControl, wheelPixels, touchedAt] = ["", false, 0, 0];

  /** @param {string} text */
  function type(text) {
    const characters = [...((holdsControl && control(text)) || text)];
    holdsControl = false;
    for (let at = 0; at < characters.length; at += MESSAGE_CHARS_MAX) {
      send({
        text: characters
          .slice(at, at + MESSAGE_CHARS_MAX)
          .join("")
          .toWellFormed(),
      });
    }
  }
  const paste = (/** @type {string} */ text) => type(pasted(text, frame.modes));
  const input = keyboard(label, {
    onText: type,
    onPaste: paste,
    onKey(event) {
      if (event.type !== "keydown") return false;
      const pages = event.shiftKey && { PageUp: 1, PageDown: -1 }[event.key];
      const sequence = sequenceOf(event, frame.modes);
      if (pages) send({ scroll: pages * frame.rows });
      else if (sequence) type(sequence);
      return Boolean(sequence);
    },
  });
  const [lines, cursor] = [element(h("div.lines")), element(h("div.cursor"))];
  const root = element(h("div.terminal", h("div.cells", lines, cursor, input)));

  function resize() {
    // The cursor has the size of one cell.
    const { width, height } = cursor.getBoundingClientRect();
    if (!width) return;
    const columns = Math.max(columnsMin, Math.floor(root.clientWidth / width));
    const rows = Math.max(rowsMin, Math.floor(root.clientHeight / height));
    if (size !== `${columns} ${rows}`) send({ size: { columns, rows } });
    size = `${columns} ${rows}`;
  }
  const observer = new ResizeObserver(resize);
  observer.observe(root);
  signal.addEventListener("abort", () => observer.disconnect());

  /** @param {MouseEvent} event */
  function cellOf({ clientX, clientY }) {
    const [{ left, top }, { width, height }] = [lines.getBoundingClientRect(), cursor.getBoundingClientRect()];
    return [(clientX - left) / width, (clientY - top) / height].map((place) => Math.max(0, Math.floor(place)));
  }
  /** With Shift, the mouse selects text even if the guest's program uses it. @param {MouseEvent} event */
  const isReported = (event) => frame.modes.includes("mouse") && !event.shiftKey;

  /** @type {(pixels: number, event?: WheelEvent) => void} */
  function scroll(pixels, event) {
    const height = cursor.getBoundingClientRect().height;
    const count = Math.trunc((wheelPixels += pixels) / height);
    wheelPixels -= count * height;
    if (count === 0) return;
    if (event && isReported(event)) type(mouseReport(count < 0 ? 64 : 65, cellOf(event), false, frame.modes));
    else if (!frame.modes.includes("alternate_screen")) send({ scroll: -Math.max(-1000, Math.min(count, 1000)) });
    else type((sequenceOf({ key: count < 0 ? "ArrowUp" : "ArrowDown" }, frame.modes) ?? "").repeat(Math.abs(count)));
  }
  root.onwheel = (event) => {
    event.preventDefault();
    scroll(event.deltaY * (event.deltaMode ? 16 : 1), event);
  };
  root.addEventListener("touchstart", ({ touches }) => (touchedAt = touches[0].clientY), { passive: true });
  root.addEventListener("touchmove", ({ touches }) => scroll(touchedAt - (touchedAt = touches[0].clientY)), {
    passive: true,
  });
  root.onmousedown = root.onmouseup = (event) => {
    if (!isReported(event)) return;
    event.preventDefault();
    type(mouseReport(event.button, cellOf(event), event.type === "mouseup", frame.modes));
  };
  root.onmousemove = (event) => {
    if (event.buttons !== 1 || !isReported(event) || !frame.modes.includes("mouse_drag")) return;
    type(mouseReport(32, cellOf(event), false, frame.modes));
  };
  // The field would take the selection away, so it gets the focus only with the next key.
  root.tabIndex = -1;
  root.onclick = () =>
    (getSelection()?.isCollapsed || document.activeElement === input ? input : root).focus({ preventScroll: true });
  root.onkeydown = (event) => {
    if (event.target !== root || ["Control", "Shift", "Meta"].includes(event.key)) return;
    if (event.code === "KeyC" && (event.ctrlKey || event.metaKey))
      navigator.clipboard.writeText(String(getSelection()));
    else return input.focus({ preventScroll: true });
    event.preventDefault();
  };

  return {
    element: root,
    /** @param {(message: unknown) => void} sender */
    open(sender) {
      [send, size] = [sender, "unknown"];
      send({ size: { columns: frame.columns, rows: frame.rows } });
      resize();
    },
    /** @param {Uint8Array} bytes */
    receive(bytes) {
      frame = JSON.parse(new TextDecoder().decode(bytes));
      while (lines.children.length > frame.rows) lines.lastChild?.remove();
      while (lines.children.length < frame.rows) lines.append(element(h("div")));
      for (const [row, spans] of Object.entries(frame.lines)) patch(lines.children[Number(row)], spans.map(span));
      const [column, row] = frame.cursor ?? [0, 0];
      input.style.cssText = `left:calc(${column} * var(--cell));top:${row}lh`;
      cursor.style.cssText = `${input.style.cssText};opacity:${frame.cursor ? 1 : 0}`;
      lines.style.width = `calc(${frame.columns} * var(--cell))`;
      requestAnimationFrame(() => send("drawn"));
    },
    buttons: () => [
      h(
        "span.phone.buttons",
        guestButton("Ctrl", input, () => (holdsControl = true)),
        Object.entries(EXTRA_KEYS).map(([name, key]) =>
          guestButton(name, input, () => type(sequenceOf({ key }, frame.modes) ?? "")),
        ),
      ),
      guestButton("Paste", input, async () => paste(await navigator.clipboard.readText())),
    ],
    /** A serial line cannot tell the guest the size, so the user can have a command typed. */
    sizeButton: () => guestButton("Type the size", input, () => type(`stty rows ${frame.rows} cols ${frame.columns}`)),
  };
}
