// The properties of a VM that are lists, as tables: ports, rules, volumes, mounts, LANs and CDs.

import { request } from "../../api.js";
import { rowsField } from "../../rows.js";
import { projectOf, vms } from "../../state.js";
import { hostChoices } from "../../widgets.js";
import { parsePort } from "../ports.js";
import { itemsOf } from "./properties.js";

/** @typedef {{ targets: string[], volumes: string[], lans: string[], cds: string[], containers: string[] }} Offers */

const PORT = { type: "number", min: 1, max: 65_535, required: true };
const PROTOCOL = { title: "Protocol", choices: ["tcp", "udp"] };
const RULE = /^(.*?)(?::([\d-]+)(?:\/(tcp|udp))?)?$/;
const SUGGESTED_MAX = 200;

/** Loads the things that a form offers. A list that an older node lacks is empty. @type {(vm?: string) => Promise<Offers>} */
export async function loadOffers(vm) {
  /** @type {<T extends { name: string }>(list: Promise<T[]>, fits?: (item: T) => boolean) => Promise<string[]>} */
  const names = async (list, fits = () => true) => (await list.catch(() => [])).filter(fits).map(({ name }) => name);
  const isFree = (/** @type {Api["VolumeView"]} */ volume) =>
    volume.vm ? volume.vm === vm : !vm || projectOf(volume.name) === projectOf(vm);
  const images = request("GET /v1/images");
  const [targets, volumes, lans, cds, containers] = await Promise.all([
    names(request("GET /v1/targets")),
    names(request("GET /v1/volumes"), isFree),
    names(request("GET /v1/lans")),
    names(images, ({ kind }) => kind === "disk"),
    names(images, ({ is_container }) => Boolean(is_container)),
  ]);
  return { targets, volumes, lans, cds, containers };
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
    columns: [{ title: "Volume", choices: volumes }],
    adds: "Add a volume",
    lacks: "No volume is free. The page Volumes creates one.",
  }),
  mounts: ({ volumes }) => ({
    columns: [
      { title: "Volume", choices: volumes },
      { title: "Folder", attributes: { placeholder: "/var/lib/data" } },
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
  cds: ({ cds }) => ({ columns: [{ title: "CD", choices: [...cds, ["none", "empty"]] }], adds: "Add a drive" }),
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
