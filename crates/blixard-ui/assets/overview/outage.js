// The story of a lost host: what happened, what came back, what was lost, and the step for the rest.

import { button } from "../actions.js";
import { h } from "../dom.js";
import { count, duration, time } from "../format.js";
import { hasMajority, hostName, isOffline, nodes, redraw, state, vms, vmsOn } from "../state.js";
import { clause } from "../text.js";
import { openRecovery } from "../vm/form.js";
import { followLastWrites, lastWritesOffer } from "../vm/last-writes.js";
import { phase, vmState } from "../vm/state.js";
import { ago, badge, hint, joined, nodeLink, trashLink, vmLink } from "../widgets.js";

/** Most outages that the page tells, and most VMs in each of their lists. */
const OUTAGES_MAX = 5;
const LISTED_MAX = 10;
/** Time for which the page tells of an outage that is over. */
const TOLD_FOR_MS = 24 * 3_600_000;

/**
 * @typedef {object} Outage
 * @property {number} node
 * @property {Api["EventView"]} [lost] The event of the loss, if the cluster still has it.
 * @property {Api["EventView"]} [ended] The event with which the host came back or was removed.
 * @property {Api["EventView"][]} failovers Events with which its VMs have continued on other hosts.
 */

/** @typedef {Map<string, Api["Snapshot"][]>} LastWrites */

/** Returns the last outage of each host, the newest first. @returns {Outage[]} */
function outages() {
  /** @type {Map<number, Outage>} */
  const found = new Map();
  /** Host of each VM at the time of an event. @type {Map<string, number>} */
  const hostOfVm = new Map();
  const of = (/** @type {number} */ node) => found.get(node) ?? found.set(node, { node, failovers: [] }).get(node);
  for (const event of state.events.toReversed()) {
    const { kind, node, vm } = event;
    if (node == null) continue;
    // A failover may come before the event of the loss, because a lease ends sooner.
    if (["node lost", "node fenced"].includes(kind) && found.get(node)?.ended) found.delete(node);
    if (kind === "node lost") Object.assign(of(node) ?? {}, { lost: event });
    if (["node back", "node unfenced", "node removed"].includes(kind))
      Object.assign(found.get(node) ?? {}, { ended: event });
    if (kind === "failed over" && vm) {
      const from = event.failover?.from ?? hostOfVm.get(vm);
      if (from != null) of(from)?.failovers.push(event);
    }
    // A recovery from a backup has only the event of its restore, on the new host.
    if (kind === "disk restored" && vm) {
      const from = hostOfVm.get(vm);
      const outage = from == null || from === node ? undefined : found.get(from);
      if (outage && (!outage.ended || outage.ended.kind === "node removed")) outage.failovers.push(event);
    }
    if (vm && ["vm placed", "vm started", "failed over", "disk restored"].includes(kind)) hostOfVm.set(vm, node);
  }
  for (const { id } of nodes().filter((node) => node.state === "unreachable")) delete of(id)?.ended;
  return [...found.values()].reverse();
}

const isAway = (/** @type {Outage} */ { node }) =>
  nodes().some((host) => host.id === node && host.state === "unreachable");
/** @param {Vm} vm */
const restartsByItself = (vm) => Boolean(vm.options?.protection?.is_protected);

/** Describes the copies from which a VM can come back. @param {Vm} vm */
function remedyText(vm) {
  if (restartsByItself(vm)) return "restarts by itself in a moment.";
  const { replicas = [], last_backup: backup, protection } = vm.options ?? {};
  const hosts = replicas.filter((replica) => replica.state !== "copying").map(({ node }) => hostName(node));
  const copies = [
    hosts.length > 0 && `a replica on ${hosts.join(" and ")}`,
    backup && `a backup from ${ago(backup.point.created_at)}`,
  ].filter(Boolean);
  return [
    copies.length > 0 ? `has ${copies.join(", and ")}.` : "has no replica and no backup. It comes back with its host.",
    protection?.gap && hint("HA has not restarted it: ", clause(protection.gap.reason)),
  ];
}

/** @type {(title: string, items: Content[]) => Content} */
function part(title, items) {
  const more = items.length > LISTED_MAX && h("li", `and ${items.length - LISTED_MAX} more`);
  return (
    items.length > 0 && h("div", { key: title }, h("h3", title), h("ul.changes", items.slice(0, LISTED_MAX), more))
  );
}

/** Returns true if the VM of an event has a later event of a kind. @type {(event: Api["EventView"], kind: string) => boolean} */
const isFollowedBy = ({ vm, number }, kind) =>
  state.events.some((later) => later.kind === kind && later.vm === vm && later.number > number);

/** Describes the writes that a VM lacks after a failover. @type {(event: Api["EventView"], outage: Outage) => Content} */
function missingWrites(event, outage) {
  const { at, failover } = event;
  const pointAt = failover?.point_at;
  if (failover && pointAt == null) return "It has no disk, so no data is lost.";

  const lostAt = Math.min(at, outage.lost?.at ?? Infinity);
  const gap =
    pointAt == null
      ? "It has an earlier copy of its disks."
      : `It lacks at most ${duration(Math.max(1000, lostAt - pointAt))} of writes, those after ${time(pointAt)}.`;
  const host = hostName(outage.node);
  if (isAway(outage)) return `${gap} If ${host} returns, you get its last writes as a snapshot.`;
  const isLeft = isFollowedBy(event, "last writes left");
  return [gap, isLeft && [` ${host} could make no snapshot of its last writes: see the `, trashLink(), "."]];
}

/** Describes a VM that runs on from another copy. @type {(event: Api["EventView"], outage: Outage, saved?: LastWrites) => Content} */
function cameBack(event, outage, saved) {
  const vm = vms().find(({ name }) => name === event.vm);
  // The snapshot of an earlier outage does not have the writes of this one.
  const snapshot = isFollowedBy(event, "last writes saved") && saved?.get(event.vm ?? "")?.at(-1);
  return h(
    "li",
    [vmLink(event.vm ?? ""), " on ", nodeLink(event.node), " ", vm && badge(vmState(vm))],
    vm && snapshot ? lastWritesOffer(vm, snapshot) : hint(missingWrites(event, outage)),
  );
}

/** @type {(outage: Outage, saved?: LastWrites) => Content} */
function story(outage, saved) {
  const { node, lost, ended, failovers } = outage;
  const own = isAway(outage) ? vmsOn(node).filter((vm) => phase(vm) !== "deleting") : [];
  const down = own.filter((vm) => vm.desired.power === "on");
  const back = failovers.map((event) => cameBack(event, outage, saved));
  const waiting = down.filter((vm) => !restartsByItself(vm)).map((vm) => vm.name);

  const end = ended?.kind === "node removed" ? "is removed now" : "is back";
  const since = lost ?? failovers[0];
  const summary = [
    back.length > 0 && `${count(back.length, "VM")} came back`,
    down.length > 0 && `${down.length} ${down.length === 1 ? "is" : "are"} down`,
  ].filter(Boolean);
  function dismiss() {
    localStorage.setItem(`outage ${node}`, String(failovers.at(-1)?.number));
    redraw();
  }
  return h(
    "section.banner.outage",
    { key: node, class: down.length > 0 ? "bad" : isAway(outage) ? "warn" : "good" },
    h(
      "div.toolbar",
      h(
        "p",
        h("strong", nodeLink(node), isAway(outage) ? " does not answer" : ` was lost, and ${end}`),
        since && ` (${isAway(outage) ? "since" : "at"} ${time(since.at)})`,
        ". ",
        summary.length ? [joined(summary), "."] : "No VM ran on it.",
      ),
      waiting.length > 0 &&
        button("Bring back", () => openRecovery(`Bring back the VMs of ${hostName(node)}`, waiting), {
          kind: "primary",
        }),
      !isAway(outage) && button("Dismiss", dismiss, { role: "viewer" }),
    ),
    down.length > 0 &&
      h("p", "If it is only cut off, its guests without HA still run. Check its power, network and service."),
    h(
      "div.columns",
      part("Came back", back),
      part(
        "Down",
        down.map((vm) => h("li", vmLink(vm.name), " ", remedyText(vm))),
      ),
    ),
  );
}

/** Returns the present outages, and the recent ones that have moved VMs. Without a majority, all is uncertain. */
function toldOutages() {
  if (!hasMajority() || isOffline()) return [];
  function isRecent(/** @type {Outage} */ { node, ended, failovers }) {
    const last = failovers.at(-1);
    return (
      ended && last && Date.now() - last.at < TOLD_FOR_MS && localStorage.getItem(`outage ${node}`) !== `${last.number}`
    );
  }
  const all = outages();
  const over = all.filter((outage) => !isAway(outage) && isRecent(outage));
  return [...all.filter(isAway), ...over].slice(0, OUTAGES_MAX);
}

/** Follows the outages, and returns a function that describes them. @param {AbortSignal} signal */
export function outageStories(signal) {
  const vmsThatCameBack = () =>
    toldOutages().flatMap(({ failovers }) => failovers.slice(0, LISTED_MAX).flatMap(({ vm }) => vm ?? []));
  const saved = followLastWrites(signal, vmsThatCameBack);
  return () => toldOutages().map((outage) => story(outage, saved.value));
}
