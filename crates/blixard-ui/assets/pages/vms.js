// The list of VMs, and the actions on a VM.

import { actionButton, command, confirmButton } from "../actions.js";
import { call, path } from "../api.js";
import { h } from "../dom.js";
import { duration, labels, mebibytes, time } from "../format.js";
import { state } from "../state.js";
import { badge, card, header, loaded, nodeLink, table, tags, vmLink } from "../widgets.js";
import { openCreateForm } from "./vm-form.js";

/** Returns the phase of a VM. A request that its node has not reported on yet counts as begun. */
function phase({ phase, desired, observed_run }) {
  if (desired.deleting) return "deleting";
  if (desired.power === "off") return { running: "stopping", pending: "stopped" }[phase] ?? phase;
  return observed_run < desired.run && !["pending", "preparing"].includes(phase) ? "starting" : phase;
}

/** Returns the word for the state of a VM. It is unknown while its node, or the dashboard's own, does not answer. */
export const vmState = (vm) => (vm.unknown_since != null || state.error ? "unknown" : phase(vm));

/** Describes the last report about a VM whose node does not answer. */
export const lastReport = (vm) =>
  vm.unknown_since == null ? null : `${vm.phase}, ${duration(Date.now() - vm.unknown_since)} ago`;

function powerButton(vm, label, done, body) {
  const verb = label.toLowerCase();
  const run = () => call("POST", path`/v1/vms/${vm.name}/${verb}`, body);
  return actionButton(label, vm.name, { command: command("vm", verb, vm.name), run, done: `VM ${vm.name} ${done}.` });
}

/** Describes the buttons that apply to a VM in its phase. `hasAll` adds those that a list has no space for. */
export function vmButtons(vm, hasAll) {
  if (vm.desired.deleting) return [];
  const isOff = ["stopping", "stopped"].includes(phase(vm)) || (vm.phase === "failed" && !vm.retrying);
  const loss = `This deletes the VM and its disk of ${mebibytes(vm.disk_mib)}, created ${time(vm.created_at)}.`;
  const isActive = ["running", "stopping"].includes(vm.phase);
  return [
    isOff ? powerButton(vm, "Start", "starts") : powerButton(vm, "Stop", "stops", {}),
    hasAll && !isOff && powerButton(vm, "Restart", "restarts", {}),
    hasAll &&
      isActive &&
      confirmButton("Force off", vm.name, "The guest loses data that it has not written.", {
        command: command("vm", "stop", vm.name, "--force"),
        run: () => call("POST", path`/v1/vms/${vm.name}/stop`, { timeout_ms: 0 }),
        done: `VM ${vm.name} is forced off.`,
      }),
    confirmButton("Delete", vm.name, `${loss} It cannot be undone.`, {
      command: command("vm", "delete", vm.name),
      run: () => call("DELETE", path`/v1/vms/${vm.name}`),
      done: `VM ${vm.name} is being deleted.`,
    }),
  ];
}

export function vmTable(empty) {
  function reason(vm) {
    if (lastReport(vm)) return h("div.reason", `last report: ${lastReport(vm)}`);
    return ["pending", "failed"].includes(phase(vm)) && vm.reason && h("div.reason", vm.reason);
  }
  const vmLabels = (vm) => labels(vm.options?.labels ?? {});
  return table({
    name: "VMs",
    key: (vm) => vm.id,
    empty,
    hasFilter: true,
    columns: [
      ["Name", (vm) => vm.name, (vm) => vmLink(vm.name)],
      ["State", vmState, (vm) => [badge(vmState(vm)), reason(vm)]],
      ["Node", (vm) => vm.node, (vm) => nodeLink(vm.node)],
      ["Image", (vm) => vm.image],
      ["Processors", (vm) => vm.vcpus],
      ["Memory", (vm) => vm.memory_mib, (vm) => h("span.whole", mebibytes(vm.memory_mib))],
      ["Labels", vmLabels, (vm) => tags(vmLabels(vm))],
      ["Actions", null, (vm) => vmButtons(vm, false)],
    ],
  });
}

export function vmsPage() {
  const list = vmTable("The cluster has no VMs yet.");
  return () => [
    header("VMs", command("vm", "list"), h("button.primary", { onclick: openCreateForm }, "Create VM")),
    card(null, loaded(state.vms, list)),
  ];
}
