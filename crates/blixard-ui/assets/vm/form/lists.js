// The properties of a VM that are lists, as tables: ports, rules, volumes, mounts, LANs, CDs and devices.

import { request } from "../../api.js";
import { choicesWithHosts } from "../../pickers/resources.js";
import { rowsField } from "../../rows.js";
import { projectOf, vms } from "../../state.js";
import { hostChoices } from "../../widgets.js";
import { parsePort } from "../ports.js";
import { itemsOf } from "./properties.js";

/**
 * Things of the cluster among which a form chooses.
 * @typedef {object} Offers
 * @property {Api["ImageView"][]} images
 * @property {Api["VolumeView"][]} volumes Those that the VM has, or can get.
 * @property {Api["PoolView"][]} pools
 * @property {Api["DeviceDefinition"][]} devices
 * @property {Api["Policy"][]} policies
 * @property {string[]} targets
 * @property {string[]} lans
 */

const PORT = { type: "number", min: 1, max: 65_535, required: true };
const PROTOCOL = { title: "Protocol", choices: ["tcp", "udp"] };
const RULE = /^(.*?)(?::([\d-]+)(?:\/(tcp|udp))?)?$/;
const SUGGESTED_MAX = 200;

const namesOf = (/** @type {{ name: string }[]} */ items) => items.map(({ name }) => name);

/** Loads the things that a form offers. A list that an older node lacks is empty. @type {(vm?: string) => Promise<Offers>} */
export async function loadOffers(vm) {
  /** @type {<T>(list: Promise<T[]>) => Promise<T[]>} */
  const orNone = (list) => list.catch(() => []);
  const [images, volumes, pools, devices, policies, targets, lans] = await Promise.all([
    request("GET /v1/images"),
    orNone(request("GET /v1/volumes")),
    orNone(request("GET /v1/pools")),
    orNone(request("GET /v1/devices")),
    orNone(request("GET /v1/policies")),
    orNone(request("GET /v1/targets")),
    orNone(request("GET /v1/lans")),
  ]);
  const isFree = (/** @type {Api["VolumeView"]} */ volume) =>
    volume.vm ? volume.vm === vm : !vm || projectOf(volume.name) === projectOf(vm);
  return {
    images,
    volumes: volumes.filter(isFree),
    pools,
    devices: devices.map(({ definition }) => definition),
    policies: policies.map(({ definition }) => definition),
    targets: namesOf(targets),
    lans: namesOf(lans),
  };
}

/** @typedef {{ columns: import("../../rows.js").RowColumn[], adds: string, lacks?: string, cells?: (item: string) => string[], item?: (cells: string[]) => string }} List */

/** @type {Record<NonNullable<import("./properties.js").Property["rows"]>, (offers: Offers) => List>} */
const LISTS = {
  ports: () => ({
    columns: [
      { title: "Host port", attributes: PORT },
      { title: "Guest port", attributes: PORT },
      PROTOCOL,
      { title: "Listens on", choices: [["", "its host"], ["all", "all hosts"], ...hostChoices()] },
      { title: "Address", attributes: { placeholder: "all" } },
    ],
    adds: "Add a port",
    cells(item) {
      const { hostPort, guestPort, protocol, at, address } = parsePort(item);
      return [hostPort, guestPort, protocol, at, address];
    },
    item: ([hostPort, guestPort, protocol, at, address]) =>
      hostPort && guestPort && `${address && `${address}:`}${hostPort}:${guestPort}/${protocol}${at && `@${at}`}`,
  }),
  rules: () => ({
    columns: [
      {
        title: "From VM or label",
        suggestions: vms()
          .slice(0, SUGGESTED_MAX)
          .map(({ name }) => name),
        attributes: { required: true, placeholder: "web or tier=app" },
      },
      { title: "Ports", attributes: { placeholder: "all, 5432 or 8000-8100", pattern: "\\d+(-\\d+)?" } },
      PROTOCOL,
    ],
    adds: "Add a rule",
    cells(item) {
      const [, from, ports = "", protocol = "tcp"] = RULE.exec(item) ?? [];
      return [from, ports, protocol];
    },
    item: ([from, ports, protocol]) => from && (ports ? `${from}:${ports}/${protocol}` : from),
  }),
  volumes: ({ volumes }) => ({
    columns: [{ title: "Volume", choices: namesOf(volumes) }],
    adds: "Add a volume",
    lacks: "No volume is free. The page Volumes creates one.",
  }),
  mounts: ({ volumes }) => ({
    columns: [
      { title: "Volume", choices: namesOf(volumes) },
      { title: "Mount at", attributes: { placeholder: "/var/lib/data" } },
    ],
    adds: "Mount a volume",
    lacks: "No volume is free. The page Volumes creates one.",
    cells: (item) => item.split(/=(.*)/s, 2),
    item: ([volume, path]) => path && `${volume}=${path}`,
  }),
  lans: ({ lans }) => ({
    columns: [{ title: "LAN", choices: lans }],
    adds: "Add a card",
    lacks: "There is no LAN. The page Networks adds one.",
  }),
  cds: ({ images }) => ({
    columns: [{ title: "CD", choices: [...namesOf(images.filter(({ kind }) => kind === "disk")), ["none", "empty"]] }],
    adds: "Add a drive",
  }),
  devices: ({ devices }) => ({
    columns: [{ title: "Device", choices: choicesWithHosts(devices) }],
    adds: "Add a device",
    lacks: "No device has a name yet. The tab Devices of the page Hosts names one.",
  }),
};

/** Creates the table of a property. @type {(property: import("./properties.js").Property, kind: keyof typeof LISTS, text: string, offers: Offers) => Content} */
export function listField(property, kind, text, offers) {
  const { cells = (item) => [item], item = ([only]) => only, ...list } = LISTS[kind](offers);
  const quoted = (/** @type {string} */ word) => (/[\s"]/.test(word) ? JSON.stringify(word) : word);
  return rowsField({
    ...list,
    label: property.label,
    name: property.flag,
    text,
    parse: (text) => itemsOf(property, text).map(cells),
    format: (rows) => rows.map(item).filter(Boolean).map(quoted).join(" "),
  });
}
