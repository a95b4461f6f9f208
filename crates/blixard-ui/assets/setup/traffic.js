// The traffic of images between hosts, and its rate limits.
// @ts-nocheck

import { button, choice, command, field, flag, openForm } from "../actions.js";
import { request } from "../api.js";
import { NONE, bytes, rate, sum } from "../format.js";
import { RATE, parseRate, quantityField, rateText } from "../pickers/quantity.js";
import { changesOf, hostName, hostWord, resource } from "../state.js";
import { table } from "../table.js";
import { card, header, hostChoices, loaded, nodeLink } from "../widgets.js";

function openLimitForm({ node, peer, up_bytes_per_s: up, down_bytes_per_s: down }) {
  const others = hostChoices(({ id }) => id !== node);
  openForm({
    title: `Limit the transfers of ${hostName(node)}`,
    fields: [
      quantityField("Sending", "up", RATE, { value: rateText(up), placeholder: "no limit" }),
      quantityField("Receiving", "down", RATE, { value: rateText(down), placeholder: "no limit" }),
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
        flag("--peer", hostWord(peer)),
        "--host",
        hostWord(node),
      ),
      run: () =>
        request(
          "PUT /v1/transfers/limits",
          { node },
          { peer: peer ? Number(peer) : null, up_bytes_per_s: parseRate(up), down_bytes_per_s: parseRate(down) },
        ),
      done: `The limits of ${hostName(node)} are set.`,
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

export function trafficPage(signal) {
  const reports = resource(() => request("GET /v1/transfers"), signal, { follows: changesOf("transfers") });
  const limits = resource(loadLimits, signal, { on: /^node /, follows: changesOf("limits") });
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
  const edit = (row) =>
    button("Set limits", () => openLimitForm(row), { subject: `of ${hostName(row.node)}`, worksAlone: true });
  const limitList = table({
    name: "limits",
    key: (row) => `${row.node} ${row.peer}`,
    empty: () => "No host answers.",
    columns: [
      ["Host", (row) => row.node, (row) => nodeLink(row.node)],
      ["Peer", (row) => row.peer, (row) => (row.peer ? nodeLink(row.peer) : "all")],
      total("Sent", traffic("sent_bytes")),
      total("Received", traffic("received_bytes")),
      limit("Sending limit", "up_bytes_per_s"),
      limit("Receiving limit", "down_bytes_per_s"),
      ["Actions", null, edit],
    ],
  });
  return () => [
    header("Hosts", command("transfer", "stats")),
    card("Images sent and received", loaded(limits, limitList)),
  ];
}
