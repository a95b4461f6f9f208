// The actions that the search offers. They are the buttons of the pages, so the same roles and checks apply.

import { confirmations } from "../actions.js";
import { backUpButton, targetButton } from "../pages/backups.js";
import { hostButtons, joinButton } from "../pages/host.js";
import { rebalanceButton } from "../pages/hosts.js";
import { importButton } from "../pages/images.js";
import { createButton } from "../pages/vms.js";
import { volumeButton } from "../pages/volumes.js";
import { hostName, isConfined, nodes, vms } from "../state.js";
import { vmButtons } from "../vm/actions.js";
import { snapshotButton } from "../vm/disks.js";
import { deviceButton } from "./devices.js";
import { lanButton } from "./lans.js";
import { policyButton } from "./policies.js";
import { poolButton } from "./pools.js";
import { projectButton } from "./projects.js";
import { userButton } from "./users.js";

/** @typedef {import("../search.js").Entry} Entry */

/** Most VMs, and most hosts, whose actions one search considers. */
const SUBJECTS_MAX = 5;

/** Returns an entry for each button in some content that the user may press. @type {(content: Content, detail: string) => Entry[]} */
function entriesOf(content, detail) {
  if (Array.isArray(content)) return content.flatMap((part) => entriesOf(part, detail));
  if (!content || typeof content !== "object" || content instanceof Node) return [];
  if (content.tag !== "button") return entriesOf(content.children, detail);

  const { onclick, "aria-label": label, "aria-disabled": isDisabled } = content.attributes;
  // A few letters and Enter must not change the cluster.
  const run = confirmations.get(content) ?? /** @type {() => void} */ (onclick);
  return isDisabled ? [] : [{ picture: "start", name: String(label || content.key), detail, run }];
}

/** Returns the items whose names begin with a word, or else the first ones. @type {<T>(items: T[], nameOf: (item: T) => string, words: string[]) => T[]} */
function subjects(items, nameOf, words) {
  const exact = items.filter((item) => words.includes(nameOf(item)));
  const begun = items.filter((item) => words.some((word) => nameOf(item).startsWith(word)));
  return [...new Set([exact, begun, items].flatMap((some) => some.slice(0, SUBJECTS_MAX)))].slice(0, SUBJECTS_MAX);
}

/** Returns the actions that the words of a search may mean. @type {(words: string[]) => Entry[]} */
export function actionsFor(words) {
  /** @type {[Content, string][]} */
  const general = [
    [createButton(false), "new VM from an image, an ISO or a container"],
    [joinButton(), "join a new host to the cluster"],
    [importButton(false), "import, upload or pull"],
    [volumeButton(false), "new disk for data"],
    [targetButton(false), "a bucket or folder for backups"],
    [policyButton(), "protect many VMs with HA, backups or snapshots"],
    [poolButton(), "storage of a host"],
    [deviceButton(false), "USB or PCI passthrough"],
    [lanButton(false), "a bridge or VLAN"],
    [userButton(), "grant a role"],
    [projectButton(false), "a team with quotas"],
    [rebalanceButton(), "spread the VMs"],
  ];
  const ofVms = subjects(vms(), (vm) => vm.name, words).map((vm) => [
    vmButtons(vm),
    snapshotButton(vm.name),
    backUpButton(vm.name),
  ]);
  const hosts = isConfined() ? [] : subjects(nodes(), (node) => hostName(node.id), words);
  return [
    ...general.flatMap(([button, detail]) => entriesOf(button, `action · ${detail}`)),
    ...entriesOf(ofVms, "action on a VM"),
    ...entriesOf(hosts.map(hostButtons), "action on a host"),
  ];
}
