// The networks of guests: the private one, and LANs.

import { button, command, confirmButton, field, flag, openForm } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { resource, vms } from "../state.js";
import { table } from "../table.js";
import { editButton } from "../vm/details.js";
import { portLinks } from "../vm/ports.js";
import { card, header, joined, loaded, nodeLink, nothingYet, someVms, tags, vmLink } from "../widgets.js";

/** @param {Api["LanView"]} [lan] */
function openLanForm(lan) {
  openForm({
    title: lan ? `Change ${lan.name}` : "Add a LAN",
    manual: "bridges.md",
    text: "A card in a LAN is connected to a bridge that its host has already.",
    fields: [
      field("Name", "name", { required: true, value: lan?.name, readonly: Boolean(lan) }),
      field("Bridge", "bridge", { required: true, value: lan?.bridge, placeholder: "br0" }),
      field("VLAN", "vlan", { type: "number", min: 1, max: 4094, value: lan?.vlan, placeholder: "none" }),
    ],
    submit: "Save",
    plan({ name, bridge, vlan }) {
      const put = (/** @type {boolean} */ dry_run) =>
        request("PUT /v1/lans/{name}", { name }, { bridge, vlan: Number(vlan) || null, dry_run });
      const line = command("net", "create", name || "NAME", flag("--bridge", bridge), flag("--vlan", vlan));
      return {
        command: line,
        check: () => put(true).then(() => null),
        run: () => put(false),
        done: `LAN ${name} is saved.`,
      };
    },
  });
}

/** @param {boolean} isMain */
export const lanButton = (isMain) =>
  button("Add LAN", () => openLanForm(), { role: "admin", kind: isMain && "primary", picture: "add" });

/** @type {Page} */
export function lansPage(signal) {
  const lans = resource(() => request("GET /v1/lans"), signal, { on: /^state$/ });
  const buttons = (/** @type {Api["LanView"]} */ lan) => [
    button("Change", () => openLanForm(lan), { subject: lan.name, role: "admin" }),
    confirmButton("Delete", lan.name, "The bridges of the hosts stay.", {
      command: command("net", "delete", lan.name),
      run: () => request("DELETE /v1/lans/{name}", { name: lan.name }),
      done: `LAN ${lan.name} is deleted.`,
      role: "admin",
    }),
  ];
  const list = table({
    name: "LANs",
    key: (/** @type {Api["LanView"]} */ lan) => lan.name,
    empty: () =>
      nothingYet("network", "No LANs. With one, a guest gets an address in the network of its host.", lanButton(false)),
    hasFilter: true,
    order: "Name",
    columns: [
      ["Name", (lan) => lan.name, (lan) => h("span.name", lan.name)],
      ["Bridge", (lan) => lan.bridge],
      ["VLAN", (lan) => lan.vlan],
      ["Hosts that have it", (lan) => lan.nodes.length, (lan) => joined(lan.nodes.map(nodeLink))],
      ["VMs", (lan) => lan.vms.length, (lan) => someVms(lan.vms)],
      ["Actions", null, buttons],
    ],
  });
  const guests = table({
    name: "guests",
    key: (/** @type {Vm} */ vm) => vm.id,
    empty: () => "No VM is in the private network.",
    order: "Address",
    columns: [
      ["VM", (vm) => vm.name, (vm) => vmLink(vm.name)],
      ["Address", (vm) => vm.options?.network?.address],
      ["Published ports", (vm) => vm.options?.network?.publish.join(), portLinks],
      [
        "Open to",
        (vm) => vm.options?.network?.allow.join(),
        ({ options }) => (options?.network?.isolate ? tags(options.network.allow) : "all VMs"),
      ],
      ["Outside", (vm) => vm.options?.network?.outbound],
      ["Actions", null, (vm) => editButton(vm.name, "Network")],
    ],
  });
  return () => [
    header("Networks", command("net", "list"), lanButton(true)),
    card("The private network", guests(vms().filter((vm) => vm.options?.network))),
    card("LANs", loaded(lans, list)),
  ];
}
