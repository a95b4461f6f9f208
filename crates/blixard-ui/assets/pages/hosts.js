// The list of hosts.

import { command, confirmButton } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { labels } from "../format.js";
import { runOperation } from "../operations.js";
import { hostName, nodes, resource, state, stateOfHost } from "../state.js";
import { table } from "../table.js";
import { card, header, hint, loaded, nodeLink, tags } from "../widgets.js";
import { CHECK_EVERY_MS, RESOURCES, hostLoad, hostState, joinButton, lastHour, moveList } from "./host.js";

/** Most hosts or VMs about which a page asks one by one. Each takes a request. */
export const ASKED_MAX = 12;

/** Returns the answers of the first hosts. @type {<T>(ask: (node: number) => Promise<T>) => Promise<Map<number, T>>} */
export async function askHosts(ask) {
  const ready = (await request("GET /v1/cluster", { stale: true, digest: false })).nodes.filter(
    (node) => node.state === "ready",
  );
  const answers = await Promise.allSettled(
    ready.slice(0, ASKED_MAX).map(async ({ id }) => /** @type {const} */ ([id, await ask(id)])),
  );
  return new Map(answers.flatMap((answer) => (answer.status === "fulfilled" ? [answer.value] : [])));
}

/** Describes the CPUs' last hour, from idle to all busy. @param {Api["HistoryView"] | undefined} history */
function sparkline(history) {
  const points = history?.samples
    .map((sample) => `${100 + (sample.at - history.now) / 36_000},${30 - sample.cpu_permille * 0.03}`)
    .join(" ");
  return (
    points &&
    h(
      "svg.sparkline",
      { viewBox: "0 0 100 30", preserveAspectRatio: "none", role: "img", "aria-label": "CPU use in the last hour" },
      h("path", { d: `M${points}h0` }),
    )
  );
}

export const rebalanceButton = () =>
  confirmButton(
    "Rebalance",
    "the hosts",
    "VMs migrate live, one after the other.",
    {
      command: command("cluster", "rebalance"),
      check: async () => moveList(await request("GET /v1/cluster/rebalance")),
      run: (say) => runOperation({ rebalance: {} }, say),
      done: "The hosts are rebalanced.",
    },
    true,
  );

/** @type {Page} */
export function hostsPage(signal) {
  const figures = resource(() => askHosts(lastHour), signal, { on: /^node /, afterMs: () => CHECK_EVERY_MS });
  const hosts = table({
    name: "hosts",
    key: (/** @type {Host} */ node) => node.id,
    empty: () => null,
    hasFilter: true,
    order: "Host",
    columns: [
      [
        "Host",
        (node) => hostName(node.id),
        (node) => [
          h("span.name", nodeLink(node.id)),
          hint(node.role ?? "joining"),
          Object.keys(node.labels).some((key) => key !== "name") &&
            tags(labels(node.labels).filter((label) => !label.startsWith("name="))),
        ],
      ],
      ["State", stateOfHost, hostState],
      ["VMs", (node) => node.vms],
      [
        "Last hour",
        (node) => figures.value?.get(node.id)?.samples.at(-1)?.cpu_permille,
        (node) => sparkline(figures.value?.get(node.id)) || null,
      ],
      ...RESOURCES.map(
        (kind) =>
          /** @type {Column<Host>} */ ([
            kind[0],
            (node) => node.used[kind[1]],
            (node) => hostLoad(node, kind, figures.value?.get(node.id)?.samples.at(-1)),
          ]),
      ),
    ],
  });
  return () => [
    header("Hosts", command("host", "list"), nodes().length > 1 && rebalanceButton(), joinButton(true)),
    card(
      null,
      loaded(state.cluster, (cluster) => hosts(cluster.nodes, figures.value)),
    ),
  ];
}
