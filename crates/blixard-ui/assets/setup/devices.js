// The USB and PCI devices of hosts that have names for guests.

import { button, choice, command, confirmButton, field, flag, openForm } from "../actions.js";
import { request } from "../api.js";
import { element, h, patch } from "../dom.js";
import { preset } from "../pickers/picker.js";
import { hostName, hostWord, resource } from "../state.js";
import { table } from "../table.js";
import { plainSentence, told } from "../text.js";
import { card, header, hint, hostChoices, loaded, nodeLink, nothingYet, vmLink } from "../widgets.js";

/** @typedef {Api["DeviceView"]} Device */

const SELECTORS = /** @type {const} */ (["pci", "usb", "serial", "port"]);

/** Returns the values of the fields that select a device. @type {(found: Api["FoundDeviceView"]) => Values} */
function selectorsOf({ pci, ids, serial, port }) {
  if (pci) return { pci, usb: "", serial: "", port: "" };
  // A serial number follows the device to another port.
  return { pci: "", usb: ids, serial: serial ?? "", port: serial ? "" : (port ?? "") };
}

/** Lists the devices of a host that have no name. @type {(list: Element, node: number) => Promise<void>} */
async function showFoundDevices(list, node) {
  const none = h("option", { value: "" }, "enter it below");
  patch(list, none);
  list.setAttribute("data-host", String(node));
  // A host that does not answer can still get a name for a device that the user enters.
  const view = await request("GET /v1/host-devices", { node }).catch(() => undefined);
  if (list.getAttribute("data-host") !== String(node)) return;

  /** @param {Api["FoundDeviceView"]} found */
  function option(found) {
    const place = found.pci ? `PCI ${found.pci}` : `USB ${found.ids}`;
    const obstacle = found.obstacle ? `. ${plainSentence(found.obstacle)}` : "";
    return h("option", { value: JSON.stringify(selectorsOf(found)) }, `${found.description}, ${place}${obstacle}`);
  }
  patch(list, none, view?.devices.filter(({ name }) => !name).map(option));
}

function openDeviceForm() {
  const hosts = hostChoices();
  const list = element(h("select", { name: "found" }));
  showFoundDevices(list, hosts[0][0]);
  openForm({
    title: "Name a device",
    manual: "devices.md",
    text: "A VM asks for a device by its name, and can run on each host that has a device of this name.",
    fields: [
      field("Name", "device", { required: true, placeholder: "zigbee" }),
      choice("Host", "host", hosts),
      h("label.wide", "Device", list),
      field("PCI address", "pci", { placeholder: "such as 03:00.0" }),
      field("USB ids", "usb", { placeholder: "such as 10c4:ea60" }),
      field("USB serial number", "serial", { placeholder: "any" }),
      field("USB port", "port", { placeholder: "any, or 1-4.2" }),
    ],
    onInput(form, name) {
      const values = /** @type {Values} */ (Object.fromEntries(new FormData(form)));
      if (name === "host") showFoundDevices(list, Number(values.host));
      if (name === "found" && values.found) preset(form, JSON.parse(values.found));
    },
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
        check: async () => given.length > 0 && put(true).then(() => null),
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

/** @param {boolean} isMain */
export const deviceButton = (isMain) =>
  button("Name a device", openDeviceForm, { role: "admin", kind: isMain && "primary", picture: "add" });

/** @type {Page} */
export function devicesPage(signal) {
  const devices = resource(() => request("GET /v1/devices"), signal, { on: /^state$/ });
  const list = table({
    name: "devices",
    key: (/** @type {Device} */ { definition }) => `${definition.node}/${definition.name}`,
    empty: () =>
      nothingYet("host", "No devices. A VM can get a USB or PCI device that has a name.", deviceButton(false)),
    hasFilter: true,
    order: "Name",
    columns: [
      ["Name", (device) => device.definition.name, (device) => h("span.name", device.definition.name)],
      ["Host", (device) => hostName(device.definition.node), (device) => nodeLink(device.definition.node)],
      ["State", (device) => device.problem ?? "", condition],
      ["Device", selection],
      ["VM", (device) => device.vm, (device) => device.vm && vmLink(device.vm)],
      ["Actions", null, removeButton],
    ],
  });
  return () => [header("Devices", command("device", "list"), deviceButton(true)), card(null, loaded(devices, list))];
}
