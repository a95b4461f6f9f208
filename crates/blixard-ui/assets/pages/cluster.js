// The cluster at a glance, and one node.

import { actionButton, command } from "../actions.js";
import { call, path } from "../api.js";
import { historyCard } from "../chart.js";
import { h } from "../dom.js";
import { count, duration, labels, mebibytes, sentence, sum } from "../format.js";
import { nodes, state } from "../state.js";
import { badge, card, facts, header, joined, latestEvents, loaded, meter, nodeLink, table, tags } from "../widgets.js";
import { vmState, vmTable } from "./vms.js";

/** Resources of a node: title, field and format. */
const RESOURCES = [
  ["Processors", "vcpus", String],
  ["Memory", "memory_mib", mebibytes],
  ["Disk", "disk_mib", mebibytes],
];

function usage(node, [title, field, format]) {
  const [used, capacity] = [node.used[field], node.capacity[field]];
  return meter(`${title} reserved on node ${node.id}`, used, capacity, `${format(used)} of ${format(capacity)}`);
}

/** Describes how many more voters may fail. */
export function quorum({ leader, voters, voters_reachable: reachable, margin }) {
  const spare = (reachable ?? 0) - (Math.floor(voters / 2) + 1);
  const tone = leader === null || spare < 0 ? "bad" : spare === 0 ? "warn" : "good";
  const detail = leader === null ? " This is the last state that one node knows." : ` Node ${leader} leads.`;
  return h("p.banner", { key: "quorum", class: tone, role: "status" }, h("strong", `${sentence(margin)}.`), detail);
}

function totals(cluster) {
  const tile = (title, value, max, format, rest) =>
    h(
      "div.card.tile",
      h("h2", title),
      h("strong", format(value)),
      meter(title, value, max, `of ${format(max)} ${rest}`),
    );
  const total = (part, field) => sum(cluster.nodes, (node) => node[part][field]);
  const ready = cluster.nodes.filter((node) => node.state === "ready");
  const vms = (word) => (state.vms.value ?? []).filter((vm) => vmState(vm) === word).length;
  const unknown = vms("unknown");
  return h(
    "div.tiles",
    tile("Nodes", ready.length, cluster.nodes.length, String, "ready"),
    tile("VMs", vms("running"), cluster.vms, String, unknown ? `running, ${unknown}\u00a0unknown` : "running"),
    RESOURCES.map(([title, field, format]) =>
      tile(title, total("used", field), total("capacity", field), format, "reserved"),
    ),
  );
}

export function clusterPage() {
  const list = table({
    name: "nodes",
    key: (node) => node.id,
    columns: [
      ["Node", (node) => node.id, (node) => nodeLink(node.id)],
      ["State", (node) => node.state, (node) => badge(node.state)],
      ["Role", (node) => node.role],
      ["VMs", (node) => node.vms],
      ...RESOURCES.map((kind) => [kind[0], (node) => node.used[kind[1]], (node) => usage(node, kind)]),
      ["Labels", (node) => labels(node.labels), (node) => tags(labels(node.labels))],
    ],
  });
  return () => [
    header("Cluster", command("cluster", "status")),
    loaded(state.cluster, (cluster) => [
      // Without a leader, every page begins with this.
      cluster.leader !== null && quorum(cluster),
      totals(cluster),
      card("Nodes", list(cluster.nodes)),
      card("Latest events", latestEvents(state.events, 6)),
    ]),
  ];
}

export function nodePage(signal, name) {
  const id = Number(name);
  const list = vmTable("No VM is placed on this node.");
  const history = historyCard((spanS) => path`/v1/history?node=${id}&span_s=${spanS}`, signal);
  const lead = actionButton("Transfer leadership", `to node ${id}`, {
    command: command("cluster", "transfer-leader", id),
    run: () => call("POST", "/v1/cluster/leader", { to: id }),
    done: `Node ${id} leads.`,
  });
  const details = (node) => [
    h(
      "div.columns",
      card(
        "Details",
        facts({
          State: badge(node.state),
          Role: node.role,
          "Last contact":
            node.state === "unreachable" && node.last_contact_ms ? `${duration(node.last_contact_ms)} ago` : null,
          Version: node.version,
          Labels: tags(labels(node.labels)),
          Addresses: joined(node.addresses),
          Relay: node.relay_url,
          Key: h("code", node.endpoint_id),
        }),
      ),
      card(
        `Reserved for ${count(node.vms, "VM")}`,
        facts(Object.fromEntries(RESOURCES.map((kind) => [kind[0], usage(node, kind)]))),
      ),
    ),
    history(id),
    card(
      "VMs",
      loaded(state.vms, (vms) => list(vms.filter((vm) => vm.node === id))),
    ),
    card(
      "Latest events",
      latestEvents(
        state.events.filter((event) => event.node === id),
        10,
      ),
    ),
  ];
  return () => {
    const node = nodes().find((node) => node.id === id);
    return [
      header(`Node ${name}`, command("cluster", "status"), node?.role === "voter" && lead),
      loaded(state.cluster, () => (node ? details(node) : h("p.empty", "The cluster has no such node."))),
    ];
  };
}
