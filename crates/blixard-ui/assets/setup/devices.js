// The USB and PCI devices of hosts that have names for guests.

import { button, choice, command, confirmButton, field, flag, openForm } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { hostName, hostWord, resource } from "../state.js";
import { table } from "../table.js";
import { card, header, hint, hostChoices, loaded, nodeLink, nothingYet, told, vmLink } from "../widgets.js";

/** @typedef {Api["DeviceView"]} Device */

const SELECTORS = /** @type {const} */ (["pci", "usb", "serial", "port"]);

/** @param {Api["FoundDeviceView"]} found */
function foundItem({ pci, port, ids, serial, description, obstacle }) {
  const place = pci ? `PCI ${pci}` : `USB ${ids}, port ${port}${serial ? `, serial ${serial}` : ""}`;
  return h("li", `${description}: ${place}`, obstacle && hint(told(obstacle)));
}

/** Lists the devices of a host that have no name. @param {number} node */
async function unnamedDevices(node) {
  const { devices } = await request("GET /v1/host-devices", { node });
  const items = devices.filter(({ name }) => !name).map(foundItem);
  return items.length ? h("ul.changes", items) : hint("This host has no further devices.");
}

function openDeviceForm() {
  openForm({
    title: "Name a device",
    text: "Give a PCI address, or what selects a USB device. A VM can run on each host that has a device of this name.",
    fields: [
      field("Name", "device", { required: true, placeholder: "zigbee" }),
      choice("Host", "host", hostChoices()),
      field("PCI address", "pci", { placeholder: "03:00.0" }),
      field("USB ids", "usb", { placeholder: "10c4:ea60" }),
      field("USB serial number", "serial", {}),
      field("USB port", "port", { placeholder: "1-4.2" }),
    ],
    submit: "Save",
    plan(values) {
      const { device } = values;
      const node = Number(values.host);
      const given = SELECTORS.filter((key) => values[key]);
      const selection = Object.fromEntries(given.map((key) => [key, values[key]]));
      const put = (/** @type {boolean} */ dry_run) =>
        request("PUT /v1/devices/{device}", { device, node }, { ...selection, dry_run });
      const flags = given.map((key) => flag(`--${key}`, values[key]));
      return {
        command: command("device", "add", device || "NAME", "--host", hostWord(node), flags),
        check: () => (given.length ? put(true).then(() => null) : unnamedDevices(node)),
        run: () => put(false),
        done: `Host ${hostName(node)} has device ${device}.`,
      };
    },
  });
}

/** @param {Device} view */
const selection = ({ definition, group }) =>
  definition.pci ? `PCI ${group.join(", ")}` : `USB ${SELECTORS.flatMap((key) => definition[key] ?? []).join(", ")}`;

/** @param {Device} view */
const condition = ({ problem }) =>
  problem ? [h("span.badge.warn", "unavailable"), hint(told(problem))] : h("span.badge.good", "ok");

/** @param {Device} view */
const removeButton = ({ definition: { name: device, node } }) =>
  confirmButton("Remove", `${device} of ${hostName(node)}`, "No VM may have it.", {
    command: command("device", "remove", device, "--host", hostWord(node)),
    run: () => request("DELETE /v1/devices/{device}", { device, node }),
    done: `Device ${device} is removed.`,
    role: "admin",
  });

/** @type {Page} */
export function devicesPage(signal) {
  const devices = resource(() => request("GET /v1/devices"), signal, { on: /^state$/ });
  const add = (/** @type {boolean} */ isMain) =>
    button("Name a device", openDeviceForm, { role: "admin", kind: isMain && "primary", picture: "add" });
  const list = table({
    name: "devices",
    key: (/** @type {Device} */ { definition }) => `${definition.node}/${definition.name}`,
    empty: () => nothingYet("host", "No devices. A VM can get a USB or PCI device that has a name.", add(false)),
    hasFilter: true,
    order: "Name",
    columns: [
      ["Name", (it) => it.definition.name, (it) => h("span.name", it.definition.name)],
      ["Host", (it) => hostName(it.definition.node), (it) => nodeLink(it.definition.node)],
      ["State", (it) => it.problem ?? "", condition],
      ["Device", selection],
      ["VM", (it) => it.vm, (it) => it.vm && vmLink(it.vm)],
      ["Actions", null, removeButton],
    ],
  });
  return () => [header("Devices", command("device", "list"), add(true)), card(null, loaded(devices, list))];
}
