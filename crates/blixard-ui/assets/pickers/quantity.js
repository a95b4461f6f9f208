// Fields for sizes, rates and times. Each is a number beside a visible unit, so no form guesses a unit.

import { h } from "../dom.js";
import { picker } from "./picker.js";

/**
 * @typedef {object} Scale
 * @property {[suffix: string, title: string][]} units
 * @property {string} usual Suffix of the unit that an empty field shows.
 * @property {boolean} [hasFractions]
 */
/** @typedef {{ number: string, unit: string }} Quantity */

/** @type {(...pairs: string[]) => [string, string][]} */
const units = (...pairs) => pairs.map((pair) => /** @type {[string, string]} */ (pair.split("=")));

/** @type {Scale} */
export const SIZE = { units: units("M=MiB", "G=GiB", "T=TiB"), usual: "G", hasFractions: true };
/** A size in each second. @type {Scale} */
export const BANDWIDTH = { units: units("M=MiB/s", "G=GiB/s"), usual: "M" };
/** @type {Scale} */
export const RATE = { units: units("KiB/s=KiB/s", "MiB/s=MiB/s", "GiB/s=GiB/s"), usual: "MiB/s" };
/** @type {Scale} */
export const SECONDS = { units: units("s=seconds", "m=minutes", "h=hours"), usual: "s" };
/** @type {Scale} */
export const MINUTES = { ...SECONDS, usual: "m" };
/** @type {Scale} */
export const LIFETIME = { units: units("s=seconds", "m=minutes", "h=hours", "d=days"), usual: "h" };
/** @type {Scale} */
export const INTERVAL = { units: units("m=minutes", "h=hours", "d=days", "w=weeks"), usual: "h" };

/** @type {(text: string, scale: Scale) => Quantity} */
export function parseQuantity(text, { usual }) {
  const [, number, unit] = /^([\d.]*)(.*)$/s.exec(text) ?? [];
  return { number, unit: unit || usual };
}

/** @param {Quantity} quantity */
export const formatQuantity = ({ number, unit }) => number && `${Number(number)}${unit}`;

/** Converts a size such as `64G`. @param {string} size */
export const inMib = (size) => parseFloat(size) * 1024 ** "MGT".indexOf(size.slice(-1));

/** Returns a size in its largest whole unit. @param {number} mib */
export const sizeOf = (mib) => (mib % 1024 ? `${mib}M` : `${mib / 1024}G`);

/** Returns the bytes per second of a rate such as `2MiB/s`, or `null` for an empty text. @param {string} text */
export const parseRate = (text) => (text ? parseInt(text, 10) * 1024 ** (1 + "KMG".indexOf(text.slice(-5, -4))) : null);

/** Returns a rate in bytes per second as a flag takes it. @param {number | null | undefined} limit */
export function rateText(limit) {
  if (!limit) return "";
  return limit % 2 ** 20 ? `${Math.ceil(limit / 1024)}KiB/s` : `${limit / 2 ** 20}MiB/s`;
}

/** Describes a number and its unit. @type {(label: string, quantity: Quantity, scale: Scale, controls: import("./picker.js").Controls, attributes?: object) => Described} */
export const quantityControls = (label, quantity, scale, { input, select }, attributes) =>
  h(
    "span.quantity",
    input(label, quantity, "number", { type: "number", min: 0, step: scale.hasFractions && "any", ...attributes }),
    select(`Unit of ${label}`, quantity, "unit", scale.units),
  );

/**
 * Creates a field for a quantity.
 * @param {string} label
 * @param {string} name
 * @param {Scale} scale
 * @param {{ value?: string | null, placeholder?: string, required?: boolean, kind?: string }} [options]
 */
export const quantityField = (label, name, scale, { value, kind, ...attributes } = {}) =>
  picker({
    label,
    name,
    kind,
    text: value ?? "",
    parse: (text) => parseQuantity(text, scale),
    format: formatQuantity,
    view: (quantity, controls) => quantityControls(label, quantity, scale, controls, attributes),
  });
