// The tab of a VM with its virtual hardware.

import { request } from "../api.js";
import { h } from "../dom.js";
import { count, mebibytes } from "../format.js";
import { icon } from "../icons.js";
import { poolText } from "../pages/volumes.js";
import { resource } from "../state.js";
import { plainSentence } from "../text.js";
import { hint, loaded, toolCard } from "../widgets.js";
import { editButton } from "./details.js";
import { drivesOf } from "./disks.js";

/** @type {(picture: import("../icons.js").IconName, title: string, text: string, ...notes: unknown[]) => Content} */
const device = (picture, title, text, ...notes) =>
  h("li", icon(picture), h("div", hint(title), h("strong", text), hint(notes.filter(Boolean).join(" · "))));

/** @type {(vm: Vm, definition: Definition) => Content} */
function devices(vm, definition) {
  const { hardware = {}, network_cards: cards = [{}] } = definition;
  const bus = hardware.disk_bus ?? "virtio";
  const isUefi = vm.options?.boot_mode.firmware === "uefi" || hardware.secure_boot;
  /** @param {Api["CardDefinition"]} card */
  function networkCard({ network, model = "virtio" }) {
    const lan = vm.options?.lans?.find((card) => card.network === network);
    const name = lan ? `LAN ${network}` : vm.options?.network ? "private network" : "NAT of its own";
    return device("network", "Network card", name, model, lan?.mac ?? vm.options?.mac);
  }
  const limits = [
    hardware.disk_bandwidth && `at most ${hardware.disk_bandwidth}/s`,
    hardware.disk_iops && `at most ${hardware.disk_iops} IOPS`,
  ];
  return h(
    "ul.devices",
    device(
      "cpu",
      "CPUs",
      count(vm.vcpus, "vCPU"),
      `model ${vm.live?.run?.cpu_model ?? definition.cpu ?? "host"}`,
      vm.live?.accelerator,
      hardware.nested && "nested",
      hardware.hyperv && "Hyper-V enlightenments",
    ),
    device(
      "memory",
      "Memory",
      mebibytes(vm.memory_mib),
      hardware.balloon && "returns free memory",
      hardware.huge_pages && "huge pages",
    ),
    device(
      "settings",
      "Firmware",
      isUefi ? "UEFI" : "BIOS",
      hardware.secure_boot && "Secure Boot",
      hardware.boot === "cd" && "boots from CD",
      hardware.local_time && "clock in local time",
      hardware.watchdog && "watchdog",
    ),
    vm.disk_mib > 0 && device("volume", "Disk", mebibytes(vm.disk_mib), bus, ...limits, poolText(vm.options?.pool)),
    vm.options?.volumes?.map(({ name, size_mib }) => device("volume", `Volume ${name}`, mebibytes(size_mib), bus)),
    drivesOf(vm, definition).map(({ image }, index) => device("image", `CD drive ${index + 1}`, image ?? "empty")),
    cards.map(networkCard),
    vm.options?.devices?.map(({ name, problem }) =>
      device("host", "Device of the host", name, problem && plainSentence(problem)),
    ),
    vm.options?.screen && device("vm", "Screen", "with a tablet"),
    hardware.tpm && device("shield", "TPM", "2.0"),
    device("shell", "Serial console", "first port"),
  );
}

/** @type {Tab} */
export function hardwareTab(signal, name) {
  const read = resource(() => request("GET /v1/definitions/{name}", { name, stale: true }), signal, { on: /^state$/ });
  return (vm) =>
    toolCard(
      "Hardware",
      editButton(name, "Hardware"),
      loaded(read, ({ definition }) => devices(vm, definition)),
    );
}
