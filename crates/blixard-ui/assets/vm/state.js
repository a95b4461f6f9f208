// What the pages say about the state of a VM.

import { isOffline } from "../state.js";
import { ago } from "../widgets.js";

/** Returns the phase of a VM. A request that its node has not reported on yet counts as begun. @param {Vm} vm */
export function phase({ phase, desired, observed_run, options }) {
  if (desired.deleting) return "deleting";
  if (options?.moving_to != null) return "migrating";
  if (options?.is_paused) return "paused";
  if (desired.power === "on")
    return observed_run < desired.run && !["pending", "preparing"].includes(phase) ? "starting" : phase;
  if (phase === "stopped" && options?.is_suspended) return "suspended";
  return { running: "stopping", pending: "stopped" }[phase] ?? phase;
}

/** Returns the word for the state of a VM. It is unknown while its node, or the dashboard's own, does not answer. @param {Vm} vm */
export const vmState = (vm) => (vm.unknown_since != null || isOffline() ? "unknown" : phase(vm));

/** Returns true if a VM needs a start to run. @param {Vm} vm */
export const isOff = (vm) =>
  vm.desired.power === "off" ||
  (!vm.options?.is_paused && (vm.phase === "stopped" || (vm.phase === "failed" && !vm.retrying)));

/** Describes the last report about a VM whose node does not answer. @param {Vm} vm */
export const lastReport = (vm) => (vm.unknown_since == null ? null : `${vm.phase}, ${ago(vm.unknown_since)}`);

/** @param {Vm} vm */
export const hasReplica = (vm) =>
  Boolean(vm.options?.replicas?.some((copy) => ["whole", "lagging", "stalled"].includes(copy.state)));

/** Returns the best means by which a VM outlives its host. @param {Vm} vm */
export function recovery(vm) {
  if (vm.options?.protection) return vm.options.protection.is_protected ? "HA" : "HA at risk";
  return hasReplica(vm) ? "replica" : vm.options?.last_backup ? "backup" : "no copy";
}

/** Returns the addresses of a guest, that in the private network first. @param {Vm} vm */
export const vmAddresses = (vm) =>
  [...new Set([vm.options?.network?.address, ...(vm.guest?.addresses ?? [])])].flatMap((address) =>
    address ? [String(address)] : [],
  );
