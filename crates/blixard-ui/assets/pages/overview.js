// The first page: is all well, and what if a host dies?

import { command } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { MIB, count, duration, sum } from "../format.js";
import { outageStories } from "../overview/outage.js";
import { clusterPicture } from "../overview/picture.js";
import { quorum } from "../overview/quorum.js";
import { hasMajority, isOffline, may, nodes, resource, state, stateOfHost, usageOfVms, vms } from "../state.js";
import { told } from "../text.js";
import { hasReplica, recovery, vmState } from "../vm/state.js";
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
  nothingYet,
  someVms,
  vmLink,
} from "../widgets.js";
import { CHECK_EVERY_MS, RESOURCES, findingList, joinButton } from "./host.js";
import { ASKED_MAX, askHosts } from "./hosts.js";
import { importButton } from "./images.js";
import { createButton } from "./vms.js";

/** @param {Map<string, Api["UsageView"]> | undefined} usage */
function totals(usage) {
  const states = Map.groupBy(vms(), vmState);
  const [unknown, failed] = ["unknown", "failed"].map((word) => states.get(word)?.length ?? 0);
  const migrating = states.get("migrating")?.filter((vm) => vm.phase === "running") ?? [];
  const running = (states.get("running")?.length ?? 0) + migrating.length;
  const ready = nodes().filter((node) => stateOfHost(node) === "ready").length;
  /** @type {(title: string, figure: Content, ...rest: Content[]) => Content} */
  const tile = (title, figure, ...rest) => h("div.tile", h("h2", title), h("strong", figure), rest);
  /** @type {Record<keyof Api["Resources"], (used: Api["UsageView"], vm: Vm) => number>} */
  const amounts = {
    vcpus: (used, vm) => ((used.cpu_permille ?? 0) * vm.vcpus) / 1000,
    memory_mib: (used) => (used.memory_bytes ?? 0) / MIB,
    disk_mib: (used) => used.disk_bytes / MIB,
  };
  const isKnown = hasMajority() && !isOffline();
  const others = [unknown && `${unknown}\u00a0unknown`, failed && `${failed}\u00a0failed`].filter(Boolean);
  return h(
    "div.card.tiles",
    tile("Hosts", isKnown ? ready : "–", meter("Hosts", ready, nodes().length, `of ${nodes().length} ready`)),
    tile(
      "VMs",
      isOffline() ? "–" : running,
      meter("VMs", running, vms().length, [`of ${vms().length} running`, ...others].join(", ")),
    ),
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
        usage && !isOffline() ? figure : "–",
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
  const groups = Map.groupBy(
    vms().filter((vm) => vm.unknown_since == null),
    recovery,
  );
  const names = (/** @type {ReturnType<typeof recovery>} */ kind) => (groups.get(kind) ?? []).map((vm) => vm.name);
  const backups = vms().flatMap(({ name, options }) =>
    options?.last_backup ? [{ name, at: options.last_backup.point.created_at }] : [],
  );
  const [oldest] = backups.sort((a, b) => a.at - b.at);
  const failing = vms()
    .filter((vm) => vm.options?.backup_failure)
    .map((vm) => vm.name);
  const atRisk = groups.get("HA at risk") ?? [];
  const some = (/** @type {string[]} */ all) => all.length > 0 && someVms(all);
  return facts({
    "HA restarts": count(names("HA").length, "VM"),
    "HA is not ready for": atRisk.length > 0 && [
      someVms(names("HA at risk")),
      hint(told(atRisk[0].options?.protection?.gap?.reason ?? "")),
    ],
    "Have a replica": some(names("replica")),
    "Have only a backup": some(names("backup")),
    "Have no copy": names("no copy").length > 0 && [
      h("a.badge.warn", { href: "#/vms?q=no+copy" }, count(names("no copy").length, "VM")),
      " ",
      someVms(names("no copy")),
    ],
    "Oldest replica": copy,
    "Oldest last backup": oldest && [ago(oldest.at), ", of ", vmLink(oldest.name)],
    "Backups fail": some(failing),
  });
}

/** @type {Page} */
export function overviewPage(signal) {
  const again = { on: /^node /, afterMs: () => CHECK_EVERY_MS };
  const usage = usageOfVms(signal);
  const picture = clusterPicture(signal);
  const outages = outageStories(signal);
  const checkups = resource(() => askHosts((node) => request("GET /v1/doctor", { node })), signal, again);
  const copy = resource(oldestCopy, signal, { afterMs: () => (state.vms.value ? CHECK_EVERY_MS / 4 : 500) });

  function checks(/** @type {Map<number, Api["Checkup"]>} */ all) {
    const found = [...all].flatMap(([node, { findings }]) =>
      findings.filter((finding) => finding.severity !== "ok").map((finding) => ({ ...finding, node })),
    );
    // What all hosts say is about the cluster, or about each of them.
    const merged = [...Map.groupBy(found, (finding) => finding.says).values()].map((same) =>
      same.length > 1 ? { ...same[0], node: null } : same[0],
    );
    const unasked =
      all.size < nodes().length &&
      hint(`${all.size} of ${count(nodes().length, "host")} are checked here. Each host's page has its checks.`);
    return [all.size > 0 && findingList(merged.sort((a, b) => a.severity.localeCompare(b.severity))), unasked];
  }
  return () => [
    header("Overview", command("cluster", "status"), joinButton(), createButton(true)),
    loaded({ ...state.cluster, error: null }, (cluster) => {
      // Checks and plans are those of a cluster that works.
      const canAdvise = hasMajority() && !isOffline();
      const isWhole = cluster.nodes.every((node) => node.state !== "unreachable");
      const start = "Create a VM from a cloud image, and you have its shell in this page.";
      return [
        quorum(),
        outages(),
        canAdvise &&
          cluster.vms === 0 &&
          card("Start here", h("div.empty", nothingYet("vm", start, createButton(true), importButton(false)))),
        picture(),
        totals(usage.value),
        canAdvise &&
          h(
            "div.columns",
            cluster.vms > 0 &&
              card(isWhole ? "If a host is lost" : "If another host is lost", ifHostIsLost(copy.value)),
            may("operator") && card("Checks", loaded(checkups, checks)),
          ),
        card("Latest events", latestEvents(state.events, 6)),
      ];
    }),
  ];
}
