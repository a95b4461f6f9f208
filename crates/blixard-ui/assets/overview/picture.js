// The picture of the cluster: hosts by site, their VMs and replicas, the paths between them, and the data on its way.
//
// Boxes stand in one row, or in one column on a narrow screen. Arcs on one side are network paths, and arcs on the other
// side are replicas and migrations. All boxes have one size, so the place of each arc follows from two indexes.

import { request } from "../api.js";
import { h } from "../dom.js";
import { count, mebibytes, roundTrip, sum } from "../format.js";
import { icon } from "../icons.js";
import { PATH_LEGEND, lineSample, pathKind } from "../pages/network.js";
import { hostName, isOffline, nodes, redraw, resource, siteOf, state, stateOfHost, vms, vmsOn } from "../state.js";
import { natural } from "../table.js";
import { recovery, vmState } from "../vm/state.js";
import { badge, dot, hint, load, stateText, toneOf } from "../widgets.js";

/** Most boxes. A larger cluster has a box for each site in place of each host. */
const BOXES_MAX = 6;
/** Most VMs, replicas and hosts that one box shows. */
const VMS_MAX = 8;
const REPLICAS_MAX = 4;
const HOST_DOTS_MAX = 96;
/** Most arcs of one side that have a label. */
const LABELS_MAX = 6;
const PATHS_EVERY_MS = 15_000;
const narrow = matchMedia("(max-width: 760px)");
narrow.onchange = redraw;

/** @typedef {{ site: string, hosts: Host[] }} Box */
/** @typedef {{ from: number, to: number, style: string, label: string, title: string, depth?: number }} Arc */

/** @returns {Box[]} */
function boxesOf(/** @type {Host[]} */ all) {
  if (all.length <= BOXES_MAX) {
    const sorted = all.toSorted((a, b) => natural(siteOf(a), siteOf(b)) || natural(hostName(a.id), hostName(b.id)));
    return sorted.map((node) => ({ site: siteOf(node), hosts: [node] }));
  }
  const sites = [...Map.groupBy(all, siteOf)].map(([site, hosts]) => ({ site, hosts }));
  sites.sort((a, b) => b.hosts.length - a.hosts.length || natural(a.site, b.site));
  if (sites.length <= BOXES_MAX) return sites;
  const others = sites.splice(BOXES_MAX - 1);
  return [...sites, { site: count(others.length, "other site"), hosts: others.flatMap((other) => other.hosts) }];
}

/** @type {(items: Content[], total: number) => Content} */
const chips = (items, total) =>
  total > 0 && h("div.chips", items, total > items.length && h("span.hint", `+${total - items.length}`));

/** @param {Vm} vm */
function vmChip(vm) {
  const word = vmState(vm);
  return h(
    "a.chip",
    { key: vm.id, href: `#/vms/${vm.name}`, class: toneOf(word), title: `${vm.name}: ${word}, ${recovery(vm)}` },
    dot(word),
    h("span", vm.name),
    recovery(vm) === "HA" && icon("shield"),
  );
}

/** @type {(node: Host, replicas: { vm: Vm, state: string }[]) => Content} */
function hostBox(node, replicas) {
  const own = vmsOn(node.id);
  const word = stateOfHost(node);
  const cordon = state.cordons.value?.find((cordon) => cordon.node === node.id);
  const note = word !== "ready" ? word : cordon ? (cordon.is_draining ? "draining" : "cordoned") : null;
  const { used, capacity } = node;
  const replicaChip = (/** @type {(typeof replicas)[0]} */ { vm, state }) =>
    h(
      "a.chip.replica",
      { key: vm.id, href: `#/vms/${vm.name}/disks`, title: `Replica of ${vm.name}: ${stateText(state)}` },
      icon("volume"),
      h("span", vm.name),
    );
  const shown = own.slice(0, VMS_MAX).sort((a, b) => natural(a.name, b.name));
  return [
    h(
      "div.toolbar",
      h("a.name", { href: `#/nodes/${node.id}` }, icon("host"), h("span", hostName(node.id))),
      note && badge(note),
    ),
    capacity.memory_mib > 0
      ? load(
          used.memory_mib,
          0,
          capacity.memory_mib,
          hint(`${mebibytes(used.memory_mib)} of ${mebibytes(capacity.memory_mib)}`),
        )
      : hint("witness"),
    chips(shown.map(vmChip), own.length),
    chips(replicas.slice(0, REPLICAS_MAX).map(replicaChip), replicas.length),
  ];
}

/** @param {Host[]} hosts */
function siteBox(hosts) {
  const isReady = (/** @type {Host} */ node) => Number(stateOfHost(node) === "ready");
  const dots = hosts
    .toSorted((a, b) => isReady(a) - isReady(b))
    .slice(0, HOST_DOTS_MAX)
    .map((node) =>
      h("a", { key: node.id, href: `#/nodes/${node.id}`, "aria-label": hostName(node.id) }, dot(stateOfHost(node))),
    );
  return [
    h(
      "a.name",
      { href: "#/hosts" },
      icon("host"),
      h("span", `${sum(hosts, isReady)} of ${count(hosts.length, "host")}`),
    ),
    hint(
      count(
        sum(hosts, (node) => node.vms),
        "VM",
      ),
    ),
    chips(dots, hosts.length),
  ];
}

/** Describes arcs between the boxes. `side` is 1 if the boxes follow the band, and 0 if they precede it. @type {(arcs: Arc[], boxCount: number, side: number) => Content} */
function band(arcs, boxCount, side) {
  const place = (/** @type {number} */ along, /** @type {number} */ across) => {
    const height = side ? 100 - across : across;
    return narrow.matches ? [height, along] : [along, height];
  };
  const drawn = arcs.map(({ from, to, depth = 1, ...arc }) => {
    // Longer arcs begin nearer to the middle of a box, so that no two arcs of one box cross.
    const shift = (Math.sign(to - from) * 0.36 * depth) / Math.abs(to - from);
    const [start, end] = [from + 0.5 + shift, to + 0.5 - shift].map((at) => (100 * at) / boxCount);
    const reach = (boxCount > 2 ? 50 + (62 * (Math.abs(to - from) - 1)) / (boxCount - 2) : 80) * (1.5 - depth / 2);
    const [x, y] = place((start + end) / 2, 0.75 * reach);
    const d = `M${place(start, 0)}C${place(start, reach)} ${place(end, reach)} ${place(end, 0)}`;
    return { ...arc, d, at: `left:${x}%;top:${y}%` };
  });
  return h(
    "div.band",
    { key: side, class: `${side ? "paths" : "copies"}${arcs.length ? "" : " blank"}` },
    h(
      "svg",
      {
        viewBox: "0 0 100 100",
        preserveAspectRatio: "none",
        role: "img",
        "aria-label": arcs.map((arc) => arc.title).join(". "),
      },
      drawn.map(({ d, style, title }) => h("path.path", { d, class: style }, h("title", title))),
    ),
    drawn.map(
      ({ label, at, style }) =>
        label && (arcs.length <= LABELS_MAX || style.includes("move")) && h("span", { style: at }, label),
    ),
  );
}

/** @type {(boxes: Box[], peers: Map<number, Api["PeerView"][]>) => Arc[]} */
function pathArcs(boxes, peers) {
  const name = (/** @type {Box} */ { site, hosts }) => (hosts.length > 1 ? site : hostName(hosts[0].id));
  /** Returns what a host of one box says of its path to a host of another. @type {(from: Box, to: Box) => Api["PeerView"] | undefined} */
  function seen(from, to) {
    const wanted = new Set(to.hosts.filter((node) => node.state !== "unreachable").map((node) => node.id));
    const answer = from.hosts.map((node) => node.state !== "unreachable" && peers.get(node.id)).find(Boolean);
    return answer ? answer.find((peer) => wanted.has(peer.node) && peer.path !== "none") : undefined;
  }
  const isLost = (/** @type {Box} */ box) => box.hosts.every((node) => node.state === "unreachable");
  return boxes.flatMap((first, from) =>
    boxes.slice(from + 1).flatMap((second, offset) => {
      const ends = { from, to: from + 1 + offset };
      const between = `${name(first)} and ${name(second)}`;
      if (isLost(first) || isLost(second))
        return { ...ends, style: "none", label: "", title: `${between}: no connection` };
      // Hosts that have nothing to tell each other need no connection.
      const peer = seen(first, second) ?? seen(second, first);
      if (!peer) return [];
      const [text, style] = pathKind(peer);
      return { ...ends, style, label: roundTrip(peer.round_trip_us), title: `${between}: ${text}` };
    }),
  );
}

/** Returns an arc for the replicas between two boxes, and one for the moves. @type {(boxOf: Map<number, number>) => Arc[]} */
function copyArcs(boxOf) {
  const flows = vms().flatMap((vm) => {
    const { moving_to: target, replicas = [] } = vm.options ?? {};
    const copies = replicas
      .filter((copy) => copy.node !== target)
      .map((copy) => ({ vm, node: copy.node, kind: copy.state }));
    return target == null ? copies : [...copies, { vm, node: target, kind: "move" }];
  });
  const placed = flows.flatMap(({ vm, node, kind }) => {
    const [from, to] = [boxOf.get(vm.node ?? 0), boxOf.get(node)];
    return from == null || to == null || from === to ? [] : { vm, node, kind, from, to };
  });
  const pairs = Map.groupBy(
    placed,
    (flow) => `${Math.min(flow.from, flow.to)} ${Math.max(flow.from, flow.to)} ${flow.kind === "move"}`,
  );
  return [...pairs.values()].map((all) => {
    const active = all.find((flow) => flow.kind === "move" || flow.kind === "copying");
    const { vm, node, kind, from, to } = active ?? all[0];
    const what = all.length > 1 ? count(all.length, "VM") : vm.name;
    if (kind === "move") {
      return {
        from,
        to,
        depth: 0.6,
        style: "move flows",
        label: `${what} → ${hostName(node)}`,
        title: `${what} on the way to ${hostName(node)}`,
      };
    }
    const isBehind = all.some(
      (flow) => flow.kind === "lagging" || flow.kind === "stalled" || flow.vm.unknown_since != null,
    );
    const style = isBehind ? "copy behind" : active ? "copy flows" : "copy";
    // The label of a move between the same boxes would cover this one.
    const hasRoom = !narrow.matches && !pairs.has(`${Math.min(from, to)} ${Math.max(from, to)} true`);
    return { from, to, style, label: hasRoom ? what : "", title: `Replicas of ${what}` };
  });
}

/** Follows the paths between the hosts, and returns a function that describes the picture. @param {AbortSignal} signal */
export function clusterPicture(signal) {
  async function loadPeers() {
    const asked = boxesOf(nodes()).flatMap(({ hosts }) => hosts.find((node) => node.state !== "unreachable")?.id ?? []);
    const ask = async (/** @type {number} */ node) =>
      /** @type {const} */ ([node, await request("GET /v1/peers", { node })]);
    const answers = await Promise.allSettled(asked.map(ask));
    return new Map(answers.flatMap((answer) => (answer.status === "fulfilled" ? [answer.value] : [])));
  }
  const peers = resource(loadPeers, signal, {
    on: /^(node|path) /,
    afterMs: (all) => (all.size ? PATHS_EVERY_MS : 500),
  });

  return () => {
    const boxes = boxesOf(nodes());
    const boxOf = new Map(boxes.flatMap(({ hosts }, index) => hosts.map((node) => [node.id, index])));
    const replicas = vms().flatMap((vm) => vm.options?.replicas?.map((copy) => ({ vm, ...copy })) ?? []);
    const replicasOn = Map.groupBy(replicas, (replica) => replica.node);
    const paths = isOffline() ? [] : pathArcs(boxes, peers.value ?? new Map());
    const copies = isOffline() ? [] : copyArcs(boxOf);

    const sites = [...Map.groupBy(boxes, (box) => box.site)].map(([site, own]) =>
      h(
        "div.site",
        { key: site, style: `--at:${boxes.indexOf(own[0]) + 1};--span:${own.length}` },
        site && [icon("site"), h("span", site)],
      ),
    );
    const drawn = boxes.map(({ hosts }, index) => {
      const [first] = hosts;
      const content = nodes().length > BOXES_MAX ? siteBox(hosts) : hostBox(first, replicasOn.get(first.id) ?? []);
      const isLost = !isOffline() && hosts.every((node) => node.state === "unreachable");
      return h("div.box", { key: first.id, class: isLost && "lost", style: `--at:${index + 1}` }, content);
    });
    const legend = Object.entries({ ...PATH_LEGEND, copy: "replicas", move: "migration" })
      .filter(([style]) => [...paths, ...copies].some((arc) => arc.style.split(" ")[0] === style))
      .map(([style, text]) => h("span", lineSample(style), text));
    const hasSites = boxes.some((box) => box.site);
    return h(
      "section.scene",
      { "aria-label": "Picture of the cluster" },
      h(
        "div.picture",
        { class: hasSites && "has-sites", style: `--boxes:${boxes.length}` },
        band(paths, boxes.length, 1),
        sites,
        drawn,
        band(copies, boxes.length, 0),
      ),
      h("div.legend", legend, !hasSites && boxes.length > 1 && h("span", "The label site groups hosts.")),
    );
  };
}
