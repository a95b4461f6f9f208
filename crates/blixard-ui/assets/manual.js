// Links to the manual, which the dashboard's server serves.

import { h } from "./dom.js";
import { icon } from "./icons.js";

/** Page of the manual for each address of the dashboard. `*` stands for the name of an item. @type {Record<string, string>} */
const PAGES = {
  nodes: "dashboard.md",
  "nodes/*": "hosts.md",
  hosts: "hosts.md",
  pools: "pools.md",
  devices: "devices.md",
  network: "networking.md",
  transfers: "transfers.md",
  projects: "teams.md",
  vms: "vms.md",
  "vms/*/shell": "access.md",
  "vms/*/console": "access.md",
  "vms/*/screen": "access.md",
  "vms/*/log": "monitoring.md",
  "vms/*/hardware": "hardware.md",
  "vms/*/disks": "disks.md",
  "vms/*/snapshots": "disks.md",
  "vms/*/backups": "backups.md",
  "vms/*/network": "guest-networks.md",
  images: "images.md",
  volumes: "disks.md",
  backups: "backups.md",
  policies: "policies.md",
  lans: "guest-networks.md",
  trash: "trash.md",
  operations: "long-operations.md",
  events: "monitoring.md",
  logs: "monitoring.md",
  audit: "roles.md",
  documents: "documents.md",
  users: "roles.md",
  settings: "clusters.md",
};

/** Describes a link to a page of the manual. It opens beside the dashboard, so a form keeps its input. @param {string} page */
export const manualLink = (page) =>
  h("a.manual-link", { href: `/manual/${page}`, target: "_blank" }, icon("manual"), h("span", "Manual"));

/** Describes the link to the manual for a page of the dashboard. @type {(address: string, item?: string, tab?: string) => Described} */
export function manualLinkOf(address, item, tab) {
  const ofItem = item && (PAGES[`${address}/*/${tab}`] ?? PAGES[`${address}/*`]);
  return manualLink(ofItem || PAGES[address]);
}
