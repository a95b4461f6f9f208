// The story of a lost host: what happened, what came back, what was lost, and the step for the rest.

import { button, checkbox, command, openForm } from "../actions.js";
import { failureOf, request } from "../api.js";
import { h } from "../dom.js";
import { count, duration, time } from "../format.js";
import { runOperation } from "../operations.js";
import { hasMajority, hostName, isOffline, nodes, redraw, state, vms, vmsOn } from "../state.js";
import { failoverText } from "../vm/actions.js";
import { hasReplica, phase, vmState } from "../vm/state.js";
import { ago, badge, hint, joined, nodeLink, told, vmLink } from "../widgets.js";

/** Most outages that the page tells, and most VMs in each of their lists. */
const OUTAGES_MAX = 5;
const LISTED_MAX = 10;
/** Time for which the page tells of an outage that is over. */
const TOLD_FOR_MS = 24 * 3_600_000;
/** Longest name of a VM. */
const NAME_CHARS_MAX = 63;
const RESTORED = "-restored";

/**
 * @typedef {object} Outage
 * @property {number} node
 * @property {Api["EventView"]} [lost] The event of the loss, if the cluster still has it.
 * @property {Api["EventView"]} [ended] The event with which the host came back or was removed.
 * @property {Api["EventView"][]} failovers
 */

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
    if (vm && ["vm placed", "vm started", "failed over"].includes(kind)) hostOfVm.set(vm, node);
  }
  for (const { id } of nodes().filter((node) => node.state === "unreachable")) delete of(id)?.ended;
  return [...found.values()].reverse();
}

const isAway = (/** @type {Outage} */ { node }) => nodes().some((it) => it.id === node && it.state === "unreachable");
const restoredName = (/** @type {Vm} */ { name }) =>
  name.replace(/^[^.]+/, (base) => base.slice(0, NAME_CHARS_MAX - RESTORED.length) + RESTORED);
const restoredCopy = (/** @type {Vm} */ vm) => vms().find(({ name }) => name === restoredName(vm));

/** Returns the restored copy of a VM, once that runs in its place. @param {Vm} vm */
function successorOf(vm) {
  const copy = restoredCopy(vm);
  return copy?.desired.power === "on" || vm.desired.power !== "on" ? copy : undefined;
}

/** Returns the way in which a VM of a lost host comes back. @param {Vm} vm */
function remedyOf(vm) {
  if (vm.options?.protection?.is_protected) return "itself";
  if (hasReplica(vm)) return "replica";
  if (restoredCopy(vm)) return "copy";
  return vm.options?.last_backup ? "backup" : "none";
}

/** Describes the way in which a VM comes back. @param {Vm} vm */
function remedyText(vm) {
  const backup = vm.options?.last_backup;
  const gap = vm.options?.protection?.gap;
  const text = {
    itself: "HA restarts it in a moment.",
    replica: "It has a replica.",
    copy: `${restoredName(vm)} has not taken over yet. If its restore has failed, delete that VM, and try again.`,
    backup: `It has a backup from ${backup && ago(backup.point.created_at)}.`,
    none: "Its only copy is on this host. It comes back with the host.",
  }[remedyOf(vm)];
  return [text, gap && hint(`HA has not restarted it: ${told(gap.reason)}`)];
}

/** Returns the action that brings one VM back. @type {(vm: Vm) => Action} */
function comeback(vm) {
  const { name } = vm;
  const last = vm.options?.last_backup;
  if (remedyOf(vm) === "replica" || !last) {
    return {
      command: command("vm", "failover", name),
      check: async () => failoverText(await request("POST /v1/vms/{name}/failover", { name }, {})),
      run: () => request("POST /v1/vms/{name}/failover", { name }, { is_confirmed: true }),
    };
  }
  const copy = restoredName(vm);
  const restore = { target: last.target, backup: last.point.id, name: copy, take_over: true };
  const loss = `Writes after ${time(last.point.created_at)} (${ago(last.point.created_at)}) are missing in it.`;
  const change = `Its backup becomes the new VM ${copy}, with a new address and no published ports.`;
  return {
    command: command("backup", "restore", restore.backup, "--target", restore.target, "--name", copy, "--take-over"),
    check: async () => h("p.banner.warn", `${change} ${loss} ${name} stays off when its host returns.`),
    run: (say) => runOperation({ restore_backup: restore }, say),
  };
}

/** @type {(node: number, down: Vm[]) => Promise<void>} */
async function openComebackForm(node, down) {
  const host = hostName(node);
  const steps = down.map((vm) => ({ name: vm.name, action: comeback(vm) }));
  const refusal = (/** @type {Failure} */ error) => h("p.banner.bad", told(error.message));
  const plans = await Promise.all(steps.slice(0, LISTED_MAX).map(({ action }) => action.check?.().catch(refusal)));
  const items = plans.map((plan, index) => h("li", h("strong", steps[index].name), plan));
  openForm({
    title: `Bring back the VMs of ${host}`,
    text: "Nothing is deleted: the disks on the lost host stay as they are.",
    fields: [
      h("ul.changes.wide", items, steps.length > LISTED_MAX && h("li", `and ${steps.length - LISTED_MAX} more`)),
      h("div.wide", checkbox(`I have made sure that ${host} is off, so that no VM runs twice`, "off")),
    ],
    submit: `Bring back ${count(steps.length, "VM")}`,
    plan: ({ off }) => ({
      command: steps.map(({ action }) => action.command).join("\n"),
      async run(say) {
        if (!off) throw new Error(`make sure that ${host} is off, and confirm that`);
        /** @type {string[]} */
        const failures = [];
        // Failovers take seconds, so they do not wait for restores.
        const failed = (/** @type {string} */ name) => (/** @type {unknown} */ error) =>
          void failures.push(`${name}: ${failureOf(error).message}`);
        await Promise.all(steps.map(({ name, action }) => action.run(say).catch(failed(name))));
        return failures;
      },
      result: (failures) => [
        h("p", `${count(steps.length - failures.length, "VM")} of ${steps.length} will run again.`),
        failures.map((message) => h("p.banner.bad", told(message))),
      ],
    }),
  });
}

/** @type {(title: string, items: Content[]) => Content} */
function part(title, items) {
  const more = items.length > LISTED_MAX && h("li", `and ${items.length - LISTED_MAX} more`);
  return (
    items.length > 0 && h("div", { key: title }, h("h3", title), h("ul.changes", items.slice(0, LISTED_MAX), more))
  );
}

/** Describes a VM that runs on from a replica. @type {(event: Api["EventView"], lostAt: number) => Content} */
function cameBack({ vm: name, node, failover }, lostAt) {
  const vm = vms().find((it) => it.name === name);
  const pointAt = failover?.point_at;
  const loss =
    pointAt == null
      ? failover && "It has no disk, so no data is lost."
      : `Its writes after ${time(pointAt)} are lost: at most ${duration(Math.max(1000, lostAt - pointAt))}.`;
  return h("li", vmLink(name ?? ""), " on ", nodeLink(node), " ", vm && badge(vmState(vm)), hint(loss));
}

/** @param {Outage} outage */
function story(outage) {
  const { node, lost, ended, failovers } = outage;
  const own = isAway(outage) ? vmsOn(node).filter((vm) => phase(vm) !== "deleting") : [];
  const down = own.filter((vm) => vm.desired.power === "on" && !successorOf(vm));
  const restored = own.flatMap((vm) => {
    const copy = successorOf(vm);
    return copy ? h("li", vm.name, " as ", vmLink(copy.name), " ", badge(vmState(copy)), hint("From its backup.")) : [];
  });
  const back = failovers.map((event) => cameBack(event, Math.min(event.at, lost?.at ?? Infinity)));
  const recoverable = down.filter((vm) => ["replica", "backup"].includes(remedyOf(vm)));

  const end = ended?.kind === "node removed" ? "is removed now" : "is back";
  const since = lost ?? failovers[0];
  const summary = [
    back.length + restored.length > 0 && `${count(back.length + restored.length, "VM")} came back`,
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
      recoverable.length > 0 &&
        button(`Bring back ${count(recoverable.length, "VM")}`, () => openComebackForm(node, recoverable), {
          kind: "primary",
        }),
      !isAway(outage) && button("Dismiss", dismiss, { role: "viewer" }),
    ),
    down.length > 0 &&
      h("p", "If it is only cut off, its guests without HA still run. Check its power, network and service."),
    h(
      "div.columns",
      part("Came back", [...back, ...restored]),
      part(
        "Down",
        down.map((vm) => h("li", vmLink(vm.name), " ", remedyText(vm))),
      ),
    ),
  );
}

/** Describes the present outages, and the recent ones that have moved VMs. Without a majority, all is uncertain. */
export function outageStories() {
  if (!hasMajority() || isOffline()) return [];
  function isRecent(/** @type {Outage} */ { node, ended, failovers }) {
    const last = failovers.at(-1);
    return (
      ended && last && Date.now() - last.at < TOLD_FOR_MS && localStorage.getItem(`outage ${node}`) !== `${last.number}`
    );
  }
  const all = outages();
  const over = all.filter((outage) => !isAway(outage) && isRecent(outage));
  return [...all.filter(isAway), ...over].slice(0, OUTAGES_MAX).map(story);
}
