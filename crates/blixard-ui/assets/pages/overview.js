// The first page: is all well, and what if a host dies?

import { command, confirmButton } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { MIB, count, duration, labels, sentence, sum } from "../format.js";
import { runOperation } from "../operations.js";
import { hostName, may, nodes, resource, state, usageOfVms, vms } from "../state.js";
import { table } from "../table.js";
import { failoverButton } from "../vm/actions.js";
import { hasReplica, protection, vmState } from "../vm/state.js";
import {
  ago,
  card,
  facts,
  header,
  hint,
  latestEvents,
  load,
  loaded,
  meter,
  nodeLink,
  nothingYet,
  someVms,
  tags,
  toolCard,
  vmLink,
} from "../widgets.js";
import { CHECK_EVERY_MS, RESOURCES, findingList, hostLoad, hostState, joinButton, lastHour, moveList } from "./host.js";
import { importButton } from "./images.js";
import { createButton } from "./vms.js";

/** Most hosts whose checks and figures are loaded, and most VMs whose replicas are. Each takes a request. */
const ASKED_MAX = 12;
const LOST_VMS_MAX = 8;

/** Describes how many more voters may fail. @param {Api["ClusterView"]} cluster */
export function quorum({ leader, voters, voters_reachable: reachable, margin }) {
  const spare = (reachable ?? 0) - (Math.floor(voters / 2) + 1);
  const tone = leader == null || spare < 0 ? "bad" : spare === 0 ? "warn" : "good";
  const advice = [
    " Guests keep running, except those with automatic failover, which are paused. Their shells, consoles and logs work.",
    " Nothing can be changed, and this is the last state that one host knows. Start the missing hosts again. If they are lost for good, see ",
    h("code", "blixard cluster recover --help"),
    ".",
  ];
  return h(
    "p.banner",
    { key: "quorum", class: tone, role: "status" },
    h("strong", `${sentence(margin)}.`),
    leader == null ? advice : ` ${hostName(leader)} leads.`,
  );
}

/** Describes what is down with a host, and what to do about it. @param {Host} node */
function outage({ id, last_contact_ms: silentMs }) {
  const own = vms().filter((vm) => vm.node === id && vm.desired.power === "on");
  /** @param {Vm} vm */
  function remedy(vm) {
    if (protection(vm) === "protected") return "restarts on another host by itself";
    if (hasReplica(vm)) return ["has a replica ", failoverButton(vm)];
    const backup = vm.options?.last_backup;
    return backup
      ? h("a", { href: `#/vms/${vm.name}/backups` }, `has a backup from ${ago(backup.point.created_at)}`)
      : "has its data only on this host";
  }
  const running = vms().filter((vm) => vmState(vm) === "running").length;
  return h(
    "section.banner.bad.outage",
    { key: id },
    h(
      "p",
      h("strong", nodeLink(id), " does not answer"),
      silentMs != null && ` (no contact for ${duration(silentMs)})`,
      `. ${count(running, "VM")} on other hosts still ${running === 1 ? "runs" : "run"}.`,
    ),
    own.length > 0 &&
      h("p", "If it is only cut off, its guests still run. Check its power, its network and its service."),
    h(
      "ul.changes",
      own.slice(0, LOST_VMS_MAX).map((vm) => h("li", vmLink(vm.name), " ", remedy(vm))),
      own.length > LOST_VMS_MAX && h("li", `and ${own.length - LOST_VMS_MAX} more`),
    ),
  );
}

/** @param {Map<string, Api["UsageView"]> | undefined} usage */
function totals(usage) {
  const states = Map.groupBy(vms(), vmState);
  const [running, unknown, failed] = ["running", "unknown", "failed"].map((word) => states.get(word)?.length ?? 0);
  const ready = nodes().filter((node) => node.state === "ready").length;
  /** @type {(title: string, figure: Content, ...rest: Content[]) => Content} */
  const tile = (title, figure, ...rest) => h("div.card.tile", h("h2", title), h("strong", figure), rest);
  /** @type {Record<keyof Api["Resources"], (used: Api["UsageView"], vm: Vm) => number>} */
  const amounts = {
    vcpus: (used, vm) => ((used.cpu_permille ?? 0) * vm.vcpus) / 1000,
    memory_mib: (used) => (used.memory_bytes ?? 0) / MIB,
    disk_mib: (used) => used.disk_bytes / MIB,
  };
  const others = [unknown && `${unknown}\u00a0unknown`, failed && `${failed}\u00a0failed`].filter(Boolean);
  return h(
    "div.tiles",
    tile("Hosts", ready, meter("Hosts", ready, nodes().length, `of ${nodes().length} ready`)),
    tile("VMs", running, meter("VMs", running, vms().length, [`of ${vms().length} running`, ...others].join(", "))),
    RESOURCES.map(([title, field, format]) => {
      const [reserved, capacity] = /** @type {const} */ (["used", "capacity"]).map((part) =>
        sum(nodes(), (node) => node[part][field]),
      );
      const used = sum(vms(), (vm) => {
        const own = usage?.get(vm.id);
        return own ? amounts[field](own, vm) : 0;
      });
      const figure = field === "vcpus" ? used.toFixed(1) : format(used);
      return tile(
        `${title} in use`,
        usage ? figure : "–",
        load(used, reserved, capacity, `${format(reserved)} of ${format(capacity)} reserved`),
      );
    }),
  );
}

/** Loads the oldest replica. Those that are behind are asked first; the others are within their limit. */
async function oldestCopy() {
  const isBehind = (/** @type {Vm} */ vm) => Number(vm.options?.replicas?.some((copy) => copy.state !== "whole"));
  const all = vms()
    .filter(hasReplica)
    .sort((a, b) => isBehind(b) - isBehind(a));
  const ages = async (/** @type {Vm} */ { name }) =>
    (await request("GET /v1/vms/{name}/replicas", { name }).catch(() => [])).flatMap(({ age_ms }) =>
      age_ms == null ? [] : [{ name, age_ms }],
    );
  const [oldest] = (await Promise.all(all.slice(0, ASKED_MAX).map(ages))).flat().sort((a, b) => b.age_ms - a.age_ms);
  return (
    oldest && [
      duration(oldest.age_ms),
      ", of ",
      vmLink(oldest.name),
      all.length > ASKED_MAX && ` (among ${ASKED_MAX} of ${all.length})`,
    ]
  );
}

/** @param {Content} copy */
function ifHostIsLost(copy) {
  const groups = Map.groupBy(vms(), protection);
  const names = (/** @type {ReturnType<typeof protection>} */ kind) => (groups.get(kind) ?? []).map((vm) => vm.name);
  const backups = vms().flatMap(({ name, options }) =>
    options?.last_backup ? [{ name, at: options.last_backup.point.created_at }] : [],
  );
  const [oldest] = backups.sort((a, b) => a.at - b.at);
  const failing = vms()
    .filter((vm) => vm.options?.backup_failure)
    .map((vm) => vm.name);
  const some = (/** @type {string[]} */ all) => all.length > 0 && someVms(all);
  return facts({
    "Restart by themselves": count(names("protected").length, "VM"),
    "Should, but cannot": some(names("at risk")),
    "Have a replica": some(names("replica")),
    "Have only a backup": some(names("backup")),
    Unprotected: names("none").length > 0 && [
      h("a.badge.warn", { href: "#/vms?q=unprotected" }, count(names("none").length, "VM")),
      " ",
      someVms(names("none")),
    ],
    "Oldest replica": copy,
    "Oldest last backup": oldest && [ago(oldest.at), ", of ", vmLink(oldest.name)],
    "Backups fail": some(failing),
  });
}

/** Describes the processors' last hour, from idle to all busy. @param {Api["HistoryView"] | undefined} history */
function sparkline(history) {
  const points = history?.samples
    .map((it) => `${100 + (it.at - history.now) / 36_000},${30 - it.cpu_permille * 0.03}`)
    .join(" ");
  return (
    points &&
    h(
      "svg.sparkline",
      { viewBox: "0 0 100 30", preserveAspectRatio: "none", role: "img", "aria-label": "Processors in the last hour" },
      h("path", { d: `M${points}h0` }),
    )
  );
}

const rebalanceButton = () =>
  confirmButton(
    "Rebalance",
    "the hosts",
    "VMs move live, one after the other.",
    {
      command: command("cluster", "rebalance"),
      check: async () => moveList(await request("GET /v1/cluster/rebalance")),
      run: (say) => runOperation({ rebalance: {} }, say),
      done: "The hosts are rebalanced.",
    },
    true,
  );

/** @type {Page} */
export function overviewPage(signal) {
  /** Returns the answers of the first hosts. @type {<T>(ask: (node: number) => Promise<T>) => Promise<Map<number, T>>} */
  async function askHosts(ask) {
    const ready = (await request("GET /v1/cluster", { stale: true, digest: false })).nodes.filter(
      (node) => node.state === "ready",
    );
    const answers = await Promise.allSettled(
      ready.slice(0, ASKED_MAX).map(async ({ id }) => /** @type {const} */ ([id, await ask(id)])),
    );
    return new Map(answers.flatMap((answer) => (answer.status === "fulfilled" ? [answer.value] : [])));
  }
  const again = { on: /^node /, afterMs: () => CHECK_EVERY_MS };
  const [usage, figures] = [usageOfVms(signal), resource(() => askHosts(lastHour), signal, again)];
  const checkups = resource(() => askHosts((node) => request("GET /v1/doctor", { node })), signal, again);
  const copy = resource(oldestCopy, signal, { afterMs: () => (state.vms.value ? CHECK_EVERY_MS / 4 : 500) });

  function checks(/** @type {Map<number, Api["Checkup"]>} */ all) {
    const found = [...all].flatMap(([node, { findings }]) =>
      findings.filter((it) => it.severity !== "ok").map((it) => ({ ...it, node })),
    );
    // What all hosts say is about the cluster, or about each of them.
    const merged = [...Map.groupBy(found, (it) => it.says).values()].map((same) =>
      same.length > 1 ? { ...same[0], node: null } : same[0],
    );
    const unasked =
      all.size < nodes().length &&
      hint(`${all.size} of ${count(nodes().length, "host")} are checked here. Each host's page has its checks.`);
    return [all.size > 0 && findingList(merged.sort((a, b) => a.severity.localeCompare(b.severity))), unasked];
  }
  const hosts = table({
    name: "hosts",
    key: (/** @type {Host} */ node) => node.id,
    empty: () => null,
    columns: [
      [
        "Host",
        (node) => hostName(node.id),
        (node) => [
          h("span.name", nodeLink(node.id)),
          hint(`node ${node.id}, ${node.role ?? "joining"}`),
          Object.keys(node.labels).some((key) => key !== "name") &&
            tags(labels(node.labels).filter((it) => !it.startsWith("name="))),
        ],
      ],
      ["State", (node) => node.state, hostState],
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
    header("Overview", command("cluster", "status"), joinButton(), createButton(true)),
    loaded(state.cluster, (cluster) => [
      // Without a leader, every page begins with this.
      cluster.leader != null && quorum(cluster),
      cluster.leader != null &&
        cluster.nodes
          .filter((node) => node.state === "unreachable")
          .slice(0, ASKED_MAX)
          .map(outage),
      cluster.vms === 0 &&
        card(
          "Start here",
          h(
            "div.empty",
            nothingYet(
              "vm",
              "Create a VM from a cloud image, and you have its shell in this page.",
              createButton(true),
              importButton(false),
            ),
          ),
        ),
      totals(usage.value),

      h(
        "div.columns",
        cluster.vms > 0 && card("If a host is lost", ifHostIsLost(copy.value)),
        may("operator") && card("Checks", loaded(checkups, checks)),
      ),
      toolCard("Hosts", cluster.nodes.length > 1 && rebalanceButton(), hosts(cluster.nodes)),
      card("Latest events", latestEvents(state.events, 6)),
    ]),
  ];
}
