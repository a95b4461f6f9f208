// The list of VMs.

import { button, command } from "../actions.js";
import { ALL_PROJECTS } from "../api.js";
import { h } from "../dom.js";
import { bytes, labels, mebibytes } from "../format.js";
import { hostName, isConfined, state, usageOfVms } from "../state.js";
import { table } from "../table.js";
import { plainSentence } from "../text.js";
import { bulkButtons, powerButton } from "../vm/actions.js";
import { openCreateForm } from "../vm/form.js";
import { lastReport, phase, recovery, vmAddresses, vmState } from "../vm/state.js";
import { badge, card, header, loaded, nodeLink, nothingYet, tags, vmLink } from "../widgets.js";

/** @param {boolean} isMain */
export const createButton = (isMain) =>
  button("Create VM", () => openCreateForm(), { project: ALL_PROJECTS, kind: isMain && "primary", picture: "add" });

/** @param {Vm} vm */
function reason(vm) {
  const why = ["pending", "failed"].includes(phase(vm)) && vm.reason && plainSentence(vm.reason);
  const text = lastReport(vm) ? `last report: ${lastReport(vm)}` : why;
  return text && h("span.reason", { title: text }, text);
}

/** Returns a function that describes VMs. @type {(signal: AbortSignal, empty: () => Content) => (vms: Vm[]) => Content} */
export function vmTable(signal, empty) {
  const usage = usageOfVms(signal);
  const used = (/** @type {Vm} */ vm) => usage.value?.get(vm.id);
  const sizeNow = (/** @type {Vm} */ vm) => vm.options?.size_until_restart ?? vm;
  const vmLabels = (/** @type {Vm} */ vm) => labels(vm.options?.labels ?? {});
  /** @type {(reserved: Content, use: number | null | undefined, format: (use: number) => string) => Content} */
  const pair = (reserved, use, format) =>
    h("span.whole", use != null && h("span.hint", `${format(use)} of `), reserved);
  const list = table({
    name: "VMs",
    key: (/** @type {Vm} */ vm) => vm.id,
    empty,
    hasFilter: true,
    isDense: true,
    order: "Name",
    selected: bulkButtons,
    columns: [
      [
        "Name",
        (vm) => vm.name,
        (vm) => h("div.line", vmLink(vm.name), h("span.hint", vm.image), vmLabels(vm).length > 0 && tags(vmLabels(vm))),
      ],
      ["State", vmState, (vm) => h("div.line", badge(vmState(vm)), reason(vm))],
      ["Host", (vm) => (vm.node == null ? null : hostName(vm.node)), (vm) => nodeLink(vm.node)],
      ["Address", (vm) => vmAddresses(vm)[0]],
      [
        "CPUs",
        (vm) => used(vm)?.cpu_permille,
        (vm) => pair(sizeNow(vm).vcpus, used(vm)?.cpu_permille, (permille) => `${Math.round(permille / 10)} %`),
      ],
      [
        "Memory",
        (vm) => sizeNow(vm).memory_mib,
        (vm) => pair(mebibytes(sizeNow(vm).memory_mib), used(vm)?.memory_bytes, bytes),
      ],
      ["Disk", (vm) => vm.disk_mib, (vm) => pair(mebibytes(vm.disk_mib), used(vm)?.disk_bytes, bytes)],
      [
        "Protection",
        recovery,
        (vm) => (recovery(vm) === "no copy" ? h("span.hint.whole", "no copy") : badge(recovery(vm))),
      ],
      ["Actions", null, powerButton],
    ],
  });
  return (vms) => list(vms, usage.value);
}

/** @type {Page} */
export function vmsPage(signal) {
  const list = vmTable(signal, () =>
    nothingYet("vm", isConfined() ? "No VMs yet." : "The cluster has no VMs yet.", createButton(false)),
  );
  return () => [header("VMs", command("vm", "list"), createButton(true)), card(null, loaded(state.vms, list))];
}
