// Icons, as strokes in a square of 24 units.

import { h } from "./dom.js";

const circle = (/** @type {number[]} */ ...[x, y, r]) =>
  `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;

const STROKES = {
  overview: "M4 4h7v9H4zM15 4h5v5h-5zM15 13h5v7h-5zM4 17h7v3H4z",
  host: "M3 4h18v7H3zM3 14h18v7H3zM7 7.5h1M7 17.5h1",
  vm: "M3 4h18v12H3zM8 20h8M12 16v4",
  image: `${circle(12, 12, 9)}${circle(12, 12, 2.5)}`,
  volume: "M4 6a8 3 0 0 0 16 0A8 3 0 0 0 4 6v12a8 3 0 0 0 16 0V6M4 12a8 3 0 0 0 16 0",
  backup: "M3 4h18v5H3zM5 9v11h14V9M10 13h4",
  network: "M9 3h6v5H9zM2 16h6v5H2zM16 16h6v5h-6zM12 8v4M5 16v-4h14v4",
  operations: "M3 6l2 2 3-4M3 15l2 2 3-4M12 6h9M12 16h9",
  cpu: "M6 6h12v12H6zM10 10h4v4h-4zM9 2v4M15 2v4M9 18v4M15 18v4M2 9h4M2 15h4M18 9h4M18 15h4",
  memory: "M2 7h20v10H2zM7 10v4M12 10v4M17 10v4M6 17v3M12 17v3M18 17v3",
  site: `M12 21c-4-4-7-7.5-7-11a7 7 0 0 1 14 0c0 3.5-3 7-7 11z${circle(12, 10, 2.5)}`,
  transfer: "M4 8h16l-4-4M20 16H4l4 4",
  logs: "M4 5h16M4 10h11M4 15h16M4 20h8",
  shield: "M12 3l8 3v6c0 4-3 7.5-8 9-5-1.5-8-5-8-9V6zM9 12l2 2 4-4",
  project: "M3 5h7l2 3h9v11H3z",
  document: "M6 3h8l5 5v13H6zM14 3v5h5",
  user: `${circle(12, 8, 4)}M4 21c0-8 16-8 16 0`,
  settings: `M3 7h9M18 7h3M3 17h3M12 17h9${circle(15, 7, 3)}${circle(9, 17, 3)}`,
  search: `${circle(10, 10, 6)}M15 15l6 6`,
  menu: "M4 6h16M4 12h16M4 18h16",
  add: "M12 5v14M5 12h14",
  start: "M7 4l13 8-13 8z",
  stop: "M6 6h12v12H6z",
  edit: "M4 20l1-5L16 4l4 4L9 19zM14 6l4 4",
  shell: "M4 6l6 6-6 6M13 18h7",
  snapshot: `M3 7h4l2-3h6l2 3h4v13H3z${circle(12, 13, 3.5)}`,
  enlarge: "M4 9V4h5M15 4h5v5M20 15v5h-5M9 20H4v-5",
  trash: "M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13M10 11v5M14 11v5",
  manual: "M12 6c-2-2-6-2-9-1v14c3-1 7-1 9 1 2-2 6-2 9-1V5c-3-1-7-1-9 1v14",
  container: "M12 3l8 4.5v9L12 21l-8-4.5v-9zM4 7.5l8 4.5 8-4.5M12 12v9",
  good: `${circle(12, 12, 9)}M8 12l3 3 5-6`,
  warn: "M12 3l10 17H2zM12 10v4M12 17v.1",
};

/** @typedef {keyof typeof STROKES} IconName */

/** @param {IconName} name */
export const icon = (name) =>
  h("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d: STROKES[name] }));
