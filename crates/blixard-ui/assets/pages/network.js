// Map of the hosts and the paths between them.
// @ts-nocheck

import { command, flag } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { NONE, rate, roundTrip } from "../format.js";
import { changesOf, hostName, hostWord, nodes, redraw, resource, state } from "../state.js";
import { table } from "../table.js";
import { clause } from "../text.js";
import { card, header, loaded, nodeLink } from "../widgets.js";

/** Most nodes whose paths are shown together. Of a larger cluster, the map shows those of one node. */
const MESH_NODES_MAX = 8;
/** Most lines that have their round trip written on them. */
const LABELS_MAX = 10;
/** Kinds of path: text, and class of the line. */
const KINDS = {
  lan: ["direct, local network", "direct"],
  direct_v4: ["direct, IPv4", "direct"],
  direct_v6: ["direct, IPv6", "direct"],
  peer_relay: ["through another host", "member"],
  relay: ["through a relay", "relay"],
  none: ["no connection", "none"],
};
export const PATH_LEGEND = {
  direct: "direct",
  member: "through another host",
  relay: "through a relay",
  none: "no connection",
};
const [WIDTH, HEIGHT] = [720, 400];

/** Returns the text for the kind of a path, and the class of its line. @type {(row: Api["PeerView"]) => string[]} */
export const pathKind = (row) => KINDS[row.path] ?? [row.path, "none"];
const route = (row) => (row.via.length ? `through ${row.via.map(hostName).join(", ")}` : pathKind(row)[0]);
/** @type {(style: string) => Described} */
export const lineSample = (style) =>
  h("svg.sample", { "aria-hidden": "true" }, h("line.path", { class: style, x2: 28, y1: 5, y2: 5 }));

/** Places the nodes on an ellipse, those of one site next to each other. */
function layout() {
  const site = (node) => node.labels.site ?? "";
  const sorted = nodes().toSorted((a, b) => site(a).localeCompare(site(b)) || a.id - b.id);
  const reach = sorted.length === 1 ? 0 : 1;
  // A triangle on the ellipse leaves its lower quarter empty.
  const middle = HEIGHT / 2 + (sorted.length === 3 ? HEIGHT / 12 : 0);
  return new Map(
    sorted.map((node, index) => {
      const angle = (2 * Math.PI * index) / sorted.length + (sorted.length === 2 ? Math.PI : -Math.PI / 2);
      const x = WIDTH / 2 + reach * (WIDTH / 2 - 90) * Math.cos(angle);
      return [node.id, { node, x, y: middle + reach * (HEIGHT / 2 - 50) * Math.sin(angle) }];
    }),
  );
}

function map(rows, selected, select) {
  const places = layout();
  const radius = Math.min(24, 520 / places.size);
  const pairs = Map.groupBy(rows, (row) => `${Math.min(row.from, row.node)} ${Math.max(row.from, row.node)}`);
  const lines = [...pairs.values()].map(([row]) => row).filter((row) => places.has(row.from) && places.has(row.node));
  function line(row) {
    const [a, b] = [places.get(row.from), places.get(row.node)];
    const hasLabel = lines.length <= LABELS_MAX && row.round_trip_us !== null;
    // The width grows with the logarithm of the traffic.
    const width = Math.max(1.5, Math.log10(1 + row.sent_bytes_per_s + row.received_bytes_per_s) - 2);
    return h(
      "g",
      h("title", `${hostName(row.from)} to ${hostName(row.node)}: ${route(row)}, ${roundTrip(row.round_trip_us)}`),
      h("line.path", { class: pathKind(row)[1], x1: a.x, y1: a.y, x2: b.x, y2: b.y, "stroke-width": width }),
      // Labels are off centre, because diagonals cross there.
      hasLabel &&
        h("text.label", { x: a.x + 0.42 * (b.x - a.x), y: a.y + 0.42 * (b.y - a.y) }, roundTrip(row.round_trip_us)),
    );
  }
  function point({ node, x, y }) {
    const onclick = () => select(node.id === selected ? null : node.id);
    const onkeydown = (event) => [" ", "Enter"].includes(event.key) && (event.preventDefault(), onclick());
    const note = [
      node.name,
      node.role === "leader" && "leader",
      node.state !== "ready" && node.state,
      node.labels.site,
    ];
    const button = { role: "button", tabindex: 0, "aria-pressed": `${node.id === selected}` };
    return h(
      "g.node",
      { key: node.id, class: node.state, transform: `translate(${x} ${y})`, onclick, onkeydown, ...button },
      h("title", `${hostName(node.id)}, ${node.state}`),
      h("circle", { r: radius }),
      h("text", { "font-size": Math.max(10, radius * 0.7) }, node.id),
      places.size <= 2 * MESH_NODES_MAX &&
        h("text.label", { y: (y < HEIGHT / 2 ? -1 : 1) * (radius + 13) }, note.filter(Boolean).join(" · ")),
    );
  }
  return [
    h(
      "svg.map",
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "group", "aria-label": "Map of the hosts" },
      lines.map(line),
      [...places.values()].map(point),
    ),
    h(
      "div.legend",
      Object.entries(PATH_LEGEND).map(([style, text]) => h("span", lineSample(style), text)),
    ),
  ];
}

export function networkPage(signal) {
  let [selected, paths, controller] = [null, null, null];
  const reachable = () => nodes().flatMap((node) => (node.state === "unreachable" ? [] : node.id));
  async function load() {
    const asked = selected === null ? reachable() : [selected];
    const peersOf = async (from) => (await request("GET /v1/peers", { node: from })).map((peer) => ({ from, ...peer }));
    const answers = await Promise.allSettled(asked.map(peersOf));
    if (answers.length > 0 && answers.every(({ reason }) => reason)) throw answers[0].reason;
    return answers.flatMap(({ value }) => value ?? []);
  }
  function select(node) {
    controller?.abort();
    selected = node ?? (nodes().length > MESH_NODES_MAX ? reachable()[0] : null);
    controller = new AbortController();
    const follows = changesOf("paths", selected);
    paths = resource(load, AbortSignal.any([signal, controller.signal]), { on: /^node /, follows });
    redraw();
  }
  const speed = (title, field) => [title, (row) => row[field], (row) => h("span.whole", rate(row[field]))];
  const list = table({
    name: "paths",
    key: (row) => `${row.from} ${row.node}`,
    empty: () => "There are no paths to other hosts.",
    columns: [
      ["From", (row) => row.from, (row) => nodeLink(row.from)],
      ["To", (row) => row.node, (row) => nodeLink(row.node)],
      [
        "Path",
        route,
        (row) => [
          h("span.whole", lineSample(pathKind(row)[1]), route(row)),
          h("div.hint", row.path_reason && clause(row.path_reason)),
        ],
      ],
      ["Round trip", (row) => row.round_trip_us, (row) => roundTrip(row.round_trip_us)],
      [
        "Loss",
        (row) => row.lost_permille,
        (row) => (row.lost_permille === null ? NONE : h("span.whole", `${row.lost_permille / 10} %`)),
      ],
      speed("Sent", "sent_bytes_per_s"),
      speed("Received", "received_bytes_per_s"),
    ],
  });
  function content() {
    if (!paths) select(null);
    return [
      card(null, h("p.hint", "Select a host to see only its paths."), map(paths.value ?? [], selected, select)),
      card(selected === null ? "Paths" : `Paths of ${hostName(selected)}`, loaded(paths, list)),
    ];
  }
  return () => [
    header("Hosts", command("peer", "list", flag("--host", hostWord(selected)))),
    loaded(state.cluster, content),
  ];
}
