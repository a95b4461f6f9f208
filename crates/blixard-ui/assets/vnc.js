// VNC viewer for the screens of QEMU: RFB 3.8 (RFC 6143) with the encodings Raw and Hextile.
//
// The tunnel is authenticated and encrypted, so the protocol's own security is "None". Keys are sent by their position,
// with an extension of QEMU, so the guest's keyboard layout applies.

import { element, h } from "./dom.js";

const ENCODING = { raw: 0, hextile: 5, desktopSize: -223, extendedKeys: -258 };
const TILE = { raw: 1, background: 2, foreground: 4, hasParts: 8, partsHaveColours: 16 };
const TILE_PIXELS = 16;
const SECURITY_NONE = 1;
/** Largest width and height. It limits the memory that a server can make the page take. */
const SIDE_PIXELS_MAX = 8192;
/** 32 bits for a pixel, with red in the first byte as in a canvas. */
const PIXEL_FORMAT = [32, 24, 0, 1, 0, 255, 0, 255, 0, 255, 0, 8, 16, 0, 0, 0];
const OPAQUE = 0xff000000;

const prefixed = (prefix, names) => [...names].map((name) => prefix + name).join(" ");
/** Runs of keys with consecutive PC scan codes, by the first code. The high bit stands for the prefix 0xe0. */
const KEY_RUNS = {
  0x01: `Escape ${prefixed("Digit", "1234567890")} Minus Equal Backspace Tab ${prefixed("Key", "QWERTYUIOP")}
    BracketLeft BracketRight Enter ControlLeft ${prefixed("Key", "ASDFGHJKL")} Semicolon Quote Backquote ShiftLeft
    Backslash ${prefixed("Key", "ZXCVBNM")} Comma Period Slash ShiftRight NumpadMultiply AltLeft Space CapsLock
    ${prefixed("F", "123456789")} F10 NumLock ScrollLock ${prefixed("Numpad", "789")} NumpadSubtract
    ${prefixed("Numpad", "456")} NumpadAdd ${prefixed("Numpad", "1230")} NumpadDecimal PrintScreen`,
  0x56: "IntlBackslash F11 F12",
  0x9c: "NumpadEnter ControlRight",
  0xb5: "NumpadDivide",
  0xb8: "AltRight",
  0xc7: "Home ArrowUp PageUp",
  0xcb: "ArrowLeft",
  0xcd: "ArrowRight",
  0xcf: "End ArrowDown PageDown Insert Delete",
  0xdb: "MetaLeft MetaRight ContextMenu",
};
const SCAN_CODES = new Map(
  Object.entries(KEY_RUNS).flatMap(([first, names]) =>
    names.split(/\s+/).map((name, index) => [name, Number(first) + index]),
  ),
);

const u16 = (number) => [(number >> 8) & 255, number & 255];
const u32 = (number) => [...u16(number >> 16), ...u16(number)];

/** Received bytes, read in pieces of any length. */
class Input {
  #chunks = [];
  #length = 0;
  #wake = () => {};

  add(bytes) {
    this.#chunks.push(bytes);
    this.#length += bytes.length;
    this.#wake();
  }

  async bytes(length) {
    while (this.#length < length) await new Promise((wake) => (this.#wake = wake));
    const bytes = new Uint8Array(length);
    for (let filled = 0; filled < length;) {
      const part = this.#chunks[0].subarray(0, length - filled);
      bytes.set(part, filled);
      filled += part.length;
      if (part.length === this.#chunks[0].length) this.#chunks.shift();
      else this.#chunks[0] = this.#chunks[0].subarray(part.length);
    }
    this.#length -= length;
    return bytes;
  }

  /** Reads a big-endian number. One of four bytes is signed. */
  async number(length) {
    return (await this.bytes(length)).reduce((number, byte) => (number << 8) | byte, 0);
  }

  async pixels(count) {
    return new Uint32Array((await this.bytes(4 * count)).buffer).map((pixel) => pixel | OPAQUE);
  }
}

/** Reads the pixels of a rectangle in the encoding Hextile. */
async function readHextile(input, width, height) {
  const pixels = new Uint32Array(width * height);
  const fill = (colour, x, y, columns, rows) => {
    for (let row = y; row < y + rows; row++) pixels.fill(colour, row * width + x, row * width + x + columns);
  };
  let [background, foreground] = [OPAQUE, OPAQUE];
  for (let y = 0; y < height; y += TILE_PIXELS) {
    for (let x = 0; x < width; x += TILE_PIXELS) {
      const [columns, rows] = [Math.min(TILE_PIXELS, width - x), Math.min(TILE_PIXELS, height - y)];
      const flags = await input.number(1);
      if (flags & TILE.raw) {
        const tile = await input.pixels(columns * rows);
        for (let row = 0; row < rows; row++) {
          pixels.set(tile.subarray(row * columns, (row + 1) * columns), (y + row) * width + x);
        }
        continue;
      }
      if (flags & TILE.background) [background] = await input.pixels(1);
      if (flags & TILE.foreground) [foreground] = await input.pixels(1);
      fill(background, x, y, columns, rows);
      if (!(flags & TILE.hasParts)) continue;
      const step = flags & TILE.partsHaveColours ? 6 : 2;
      const parts = new DataView((await input.bytes(step * (await input.number(1)))).buffer);
      for (let at = 0; at < parts.byteLength; at += step) {
        const colour = step === 6 ? parts.getUint32(at, true) | OPAQUE : foreground;
        const [place, size] = [parts.getUint8(at + step - 2), parts.getUint8(at + step - 1)];
        fill(colour, x + (place >> 4), y + (place & 15), (size >> 4) + 1, (size & 15) + 1);
      }
    }
  }
  return pixels;
}

export class Screen {
  #input;
  #send = () => {};
  #onError;
  #pressed = new Set();

  /** `onError` gets the reason when the server sends something that this viewer cannot read. */
  constructor(label, onError) {
    const onPointer = (event) => this.#point(event, 0);
    this.#onError = onError;
    this.element = element(
      h("canvas.screen", {
        tabindex: 0,
        role: "application",
        "aria-label": label,
        onkeydown: (event) => this.#onKey(event, true),
        onkeyup: (event) => this.#onKey(event, false),
        // The page gets no event for a key that is released elsewhere.
        onblur: () => this.#pressed.forEach((code) => this.#key(code, false)),
        onpointerdown: (event) => {
          this.element.setPointerCapture(event.pointerId);
          onPointer(event);
        },
        onpointerup: onPointer,
        onpointermove: onPointer,
        oncontextmenu: (event) => event.preventDefault(),
        onwheel: (event) => {
          if (document.activeElement !== this.element) return;
          event.preventDefault();
          this.#point(event, event.deltaY < 0 ? 8 : 16);
          onPointer(event);
        },
      }),
    );
  }

  /** Starts a new connection, whose input goes to `send`. */
  reset(send) {
    [this.#input, this.#send] = [new Input(), () => {}];
    this.#run(this.#input, (...bytes) => send(new Uint8Array(bytes.flat()))).catch((error) => {
      this.#input = null;
      this.#onError(error);
    });
  }

  receive(bytes) {
    this.#input?.add(bytes);
  }

  /** Presses keys together and releases them. */
  press(...codes) {
    codes.forEach((code) => this.#key(code, true));
    codes.toReversed().forEach((code) => this.#key(code, false));
  }

  #onKey(event, isDown) {
    if (!SCAN_CODES.has(event.code)) return;
    event.preventDefault();
    this.#key(event.code, isDown);
  }

  #key(code, isDown) {
    if (isDown) this.#pressed.add(code);
    else this.#pressed.delete(code);
    this.#send(255, 0, u16(Number(isDown)), u32(0), u32(SCAN_CODES.get(code)));
  }

  #point({ offsetX, offsetY, buttons }, wheel) {
    const { width, height, clientWidth } = this.element;
    const scaled = (offset, side) => u16(Math.max(0, Math.min(side - 1, (offset * width) / clientWidth)));
    // Browsers and RFB number the middle and the right button the other way round.
    const mask = (buttons & 1) | ((buttons & 4) >> 1) | ((buttons & 2) << 1) | wheel;
    this.#send(5, mask, scaled(offsetX, width), scaled(offsetY, height));
  }

  async #run(input, send) {
    await input.bytes(12);
    send([...new TextEncoder().encode("RFB 003.008\n")]);
    const methods = await input.bytes(await input.number(1));
    if (!methods.includes(SECURITY_NONE)) throw unreadable("asks for a password");
    send(SECURITY_NONE);
    if ((await input.number(4)) !== 0) throw unreadable("refuses the viewer");
    // Other viewers stay connected.
    send(1);
    this.#resize(await input.number(2), await input.number(2));
    await input.bytes(PIXEL_FORMAT.length);
    await input.bytes(await input.number(4));
    send(0, 0, 0, 0, PIXEL_FORMAT);
    const encodings = [ENCODING.hextile, ENCODING.raw, ENCODING.desktopSize, ENCODING.extendedKeys];
    send(2, 0, u16(encodings.length), encodings.flatMap(u32));
    this.#send = send;
    for (let isComplete = false; ;) {
      send(3, Number(isComplete), u32(0), u16(this.element.width), u16(this.element.height));
      isComplete = await this.#readUpdate(input);
      // A hidden tab has no frames, and so asks for no updates.
      await new Promise(requestAnimationFrame);
    }
  }

  #resize(width, height) {
    if (Math.max(width, height) > SIDE_PIXELS_MAX) throw unreadable(`has a size of ${width} by ${height}`);
    Object.assign(this.element, { width, height });
  }

  /** Reads messages up to the next update, and draws it. Returns false if a new size has cleared the canvas. */
  async #readUpdate(input) {
    for (let kind; (kind = await input.number(1)) !== 0;) {
      // Kind 2 is the bell.
      if (kind !== 2) throw unreadable(`sends a message of kind ${kind}`);
    }
    await input.bytes(1);
    let isComplete = true;
    for (let left = await input.number(2); left > 0; left--) {
      const head = new DataView((await input.bytes(12)).buffer);
      const [x, y, width, height] = [0, 2, 4, 6].map((at) => head.getUint16(at));
      const encoding = head.getInt32(8);
      if (encoding === ENCODING.desktopSize) {
        this.#resize(width, height);
        isComplete = false;
      } else if (encoding === ENCODING.raw || encoding === ENCODING.hextile) {
        if (Math.max(width, height) > SIDE_PIXELS_MAX) throw unreadable("sends too large an update");
        const pixels = await (encoding === ENCODING.raw
          ? input.pixels(width * height)
          : readHextile(input, width, height));
        if (pixels.length === 0) continue;
        this.element.getContext("2d").putImageData(new ImageData(new Uint8ClampedArray(pixels.buffer), width), x, y);
      } else if (encoding !== ENCODING.extendedKeys) throw unreadable(`uses encoding ${encoding}`);
    }
    return isComplete;
  }
}

const unreadable = (reason) => new Error(`the screen ${reason}: use \`blixard vm screen\` with another viewer`);
