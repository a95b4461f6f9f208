// Converts between values and text, with the units of the command line.
// @ts-nocheck

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
export const MIB = 2 ** 20;
/** Text for a value that does not exist. */
export const NONE = "–";

export function bytes(count) {
  const power = Math.min(Math.floor(Math.log2(Math.max(count, 1)) / 10), UNITS.length - 1);
  const number = count / 1024 ** power;
  return `${Number(number.toFixed(number < 100 && power > 0 ? 1 : 0))} ${UNITS[power]}`;
}

export const mebibytes = (count) => bytes(count * MIB);
export const rate = (bytesPerS) => `${bytes(bytesPerS)}/s`;
export const count = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;
/** @type {<T>(items: T[], of: (item: T) => number) => number} */
export const sum = (items, of) => items.reduce((total, item) => total + of(item), 0);
export const sentence = (text) => text.replace(/^(vm\b|.)/, (start) => start.toUpperCase());
export const labels = (map) => Object.entries(map).map(([key, value]) => `${key}=${value}`);
export const roundTrip = (us) => (us == null ? NONE : `${(us / 1000).toFixed(us < 10_000 ? 1 : 0)} ms`);

export function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
}

/** Formats a point in time as local `YYYY-MM-DD hh:mm:ss`. */
export function time(unixMs) {
  const local = new Date(unixMs - new Date(unixMs).getTimezoneOffset() * 60_000);
  return Number.isNaN(local.getTime()) ? NONE : local.toISOString().slice(0, 19).replace("T", " ");
}

/** Formats a published port as `--publish` takes it. @type {(port: Api["PublishedPort"]) => string} */
export function port({ host_address: address, host_port, guest_port, protocol }) {
  const host = address ? `${address.includes(":") ? `[${address}]` : address}:` : "";
  return `${host}${host_port}:${guest_port}/${protocol}`;
}

/** Quotes a word for a POSIX shell. */
export function quote(word) {
  return /^[\w@%+:,./-][\w@%+=:,./-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

/** Escape sequences and control characters, except line ends and tabs. */
const CONTROLS = /\x1b(?:\[[0-?]*[ -/]*[@-~]|[\]P^_][^\x07\x1b]*(?:\x07|\x1b\\)|[ -/]*[0-~])|[\0-\x08\x0b-\x1f\x7f]/g;

/** Removes what only a terminal can show from the output of a guest. @param {string} text */
export const plainText = (text) => text.replaceAll(CONTROLS, "");

/** @type {(grant: { role: string, project?: string | null }) => string} */
export const roleText = ({ role, project }) => (project ? `${role} in ${project}` : role);
