// Transfers of images between nodes, and their rate limits.
// @ts-nocheck

import { actionButton, button, choice, command, field, flag, openForm } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { NONE, bytes, count, duration, rate, sum } from "../format.js";
import { changesOf, resource } from "../state.js";
import { table } from "../table.js";
import { badge, card, header, hostChoices, joined, loaded, meter, nodeLink } from "../widgets.js";

const REASONS = {
  guest: "a guest reads it",
  vm: "a VM waits",
  operator: "requested",
  copy: "redundant copy",
  prefetch: "ahead of need",
};
const RATE = { pattern: "[0-9]+[KMG]iB/s", placeholder: "none", title: "A rate such as 500KiB/s or 20MiB/s" };

const parseRate = (text) => (text ? parseInt(text, 10) * 1024 ** (1 + "KMG".indexOf(text.at(-5))) : null);
const rateText = (limit) => limit && (limit % 2 ** 20 ? `${Math.ceil(limit / 1024)}KiB/s` : `${limit / 2 ** 20}MiB/s`);
const queued = (reports) => reports.flatMap(({ node, transfers }) => transfers.map((item) => ({ node, ...item })));

function progress({ image, bytes_done: done, bytes_total: total, bytes_per_s: speed, eta_ms: leftMs, state }) {
  const parts = [`${bytes(done)} of ${bytes(total)}`, state === "running" && rate(speed)];
  const text = [...parts, leftMs !== null && `${duration(leftMs)} left`].filter(Boolean).join(" · ");
  return meter(`Progress of ${image}`, done, total, text);
}

function buttons({ image, node, state, priority }) {
  const order = (label, route, done) => {
    const verb = label.toLowerCase();
    return actionButton(label, `${image} to node ${node}`, {
      command: command("transfer", verb, image, "--node", node),
      run: () => request(route, { name: image, node }),
      done: `The transfer of ${image} to node ${node} is ${done}.`,
    });
  };
  return [
    ["paused", "failed"].includes(state)
      ? order("Resume", "POST /v1/transfers/{name}/resume", "resumed")
      : order("Pause", "POST /v1/transfers/{name}/pause", "paused"),
    priority === "operator" && order("Cancel", "POST /v1/transfers/{name}/cancel", "cancelled"),
  ];
}

function openLimitForm({ node, peer, up_bytes_per_s: up, down_bytes_per_s: down }) {
  const others = hostChoices(({ id }) => id !== node);
  openForm({
    title: `Limit the transfers of node ${node}`,
    fields: [
      field("Sending", "up", { value: rateText(up), ...RATE }),
      field("Receiving", "down", { value: rateText(down), ...RATE }),
      choice("Peer", "peer", [["", "all together"], ...others], peer),
    ],
    submit: "Set limits",
    plan: ({ up, down, peer }) => ({
      command: command(
        "transfer",
        "limit",
        "--up",
        up || "none",
        "--down",
        down || "none",
        flag("--peer", peer),
        "--node",
        node,
      ),
      run: () =>
        request(
          "PUT /v1/transfers/limits",
          { node },
          { peer: peer ? Number(peer) : null, up_bytes_per_s: parseRate(up), down_bytes_per_s: parseRate(down) },
        ),
      done: `The limits of node ${node} are set.`,
    }),
  });
}

/** Loads a row for each node that answers, and one for each of its peers that has limits. */
async function loadLimits() {
  const cluster = await request("GET /v1/cluster", { stale: true, digest: false });
  const asked = cluster.nodes.filter((node) => node.state !== "unreachable");
  const answers = await Promise.allSettled(asked.map(({ id }) => request("GET /v1/transfers/limits", { node: id })));
  const ofPeers = ({ node, peers }) => peers.filter(({ peer }) => peer !== null).map((limits) => ({ node, ...limits }));
  return answers.flatMap(({ value }) => (value ? [value, ...ofPeers(value)] : []));
}

export function transfersPage(signal) {
  const reports = resource(() => request("GET /v1/transfers"), signal, { follows: changesOf("transfers") });
  const limits = resource(loadLimits, signal, { on: /^node /, follows: changesOf("limits") });
  const list = table({
    name: "transfers",
    key: (row) => `${row.node} ${row.image_id}`,
    empty: () => "No image is on its way.",
    columns: [
      ["Image", (row) => row.image, (row) => [h("span.name", row.image), h("div.hint", REASONS[row.priority])]],
      ["To", (row) => row.node, (row) => nodeLink(row.node)],
      [
        "From",
        (row) => row.sources,
        (row) => [joined(row.holders.map(nodeLink)), h("div.hint", `${row.sources} sending`)],
      ],
      ["State", (row) => row.state, (row) => [badge(row.state), row.failure && h("div.hint", row.failure)]],
      ["Progress", (row) => Math.round((100 * row.bytes_done) / row.bytes_total), progress],
      ["Actions", null, buttons],
    ],
  });
  function traffic(field) {
    return (row) => {
      const peers = reports.value?.find(({ node }) => node === row.node)?.stats.peers ?? [];
      return sum(
        peers.filter(({ peer }) => !row.peer || peer === row.peer),
        (peer) => peer[field],
      );
    };
  }
  const total = (title, value) => [title, value, (row) => bytes(value(row))];
  const limit = (title, field) => [title, (row) => row[field], (row) => (row[field] ? rate(row[field]) : NONE)];
  const edit = (row) => button("Set limits", () => openLimitForm(row), { subject: `of node ${row.node}` });
  const limitList = table({
    name: "limits",
    key: (row) => `${row.node} ${row.peer}`,
    empty: () => "No node answers.",
    columns: [
      ["Node", (row) => row.node, (row) => nodeLink(row.node)],
      ["Peer", (row) => row.peer, (row) => (row.peer ? nodeLink(row.peer) : "all")],
      total("Sent", traffic("sent_bytes")),
      total("Received", traffic("received_bytes")),
      limit("Sending limit", "up_bytes_per_s"),
      limit("Receiving limit", "down_bytes_per_s"),
      ["Actions", null, edit],
    ],
  });
  function queue(reports) {
    const silent = reports.filter(({ silent }) => silent).map(({ node }) => node);
    const warning = `${count(silent.length, "node")} did not answer, so transfers may be missing: ${silent.join(", ")}.`;
    return [silent.length > 0 && h("p.banner.warn", warning), list(queued(reports))];
  }
  return () => [
    header("Transfers", command("transfer", "list")),
    card("Queue", loaded(reports, queue)),
    card("Traffic and limits", loaded(limits, limitList)),
  ];
}
