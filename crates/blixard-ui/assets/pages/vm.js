// One VM, with its tabs.

import { command } from "../actions.js";
import { failureOf, url } from "../api.js";
import { h } from "../dom.js";
import { redraw, stream } from "../state.js";
import { vmButtons } from "../vm/actions.js";
import { detailsTab, networkTab } from "../vm/details.js";
import { backupsTab, disksTab, snapshotsTab } from "../vm/disks.js";
import { hardwareTab } from "../vm/hardware.js";
import { vmState } from "../vm/state.js";
import { badge, header, loaded } from "../widgets.js";

/** Returns a tab whose code is loaded when it is opened. @type {(kind: "shell" | "serial" | "display" | "log") => Tab} */
const guestTab = (kind) => (signal, name) => {
  /** @type {Resource<(vm: Vm) => Content>} */
  const tab = { value: undefined, error: null };
  import("../guest/tabs.js")
    .then((tabs) => (tab.value = tabs[kind](signal, name)))
    .catch((error) => (tab.error = failureOf(error)))
    .finally(redraw);
  return (vm) => loaded(tab, (view) => view(vm));
};

/** Part of the address, title, words of the command, and content. @type {[string, string, string, Tab][]} */
const TABS = [
  ["", "Details", "vm show", detailsTab],
  ["shell", "Shell", "vm ssh", guestTab("shell")],
  ["console", "Console", "vm console", guestTab("serial")],
  ["screen", "Screen", "vm screen", guestTab("display")],
  ["log", "Log", "vm logs", guestTab("log")],
  ["hardware", "Hardware", "export", hardwareTab],
  ["disks", "Disks", "vm show", disksTab],
  ["snapshots", "Snapshots", "vm snapshot list", snapshotsTab],
  ["backups", "Backups", "backup list", backupsTab],
  ["network", "Network", "vm show", networkTab],
];

/** @type {Page} */
export function vmPage(signal, name, wanted) {
  const [tab, , words, openTab] = TABS.find(([part]) => part === wanted) ?? TABS[0];
  const content = openTab(signal, name);
  /** @type {Resource<Vm>} */
  const watched = stream(
    url("GET /v1/vms/{name}/watch", { name }),
    signal,
    () => watched.value,
    (_, vm) => vm,
  );
  const links = TABS.map(([part, title]) =>
    h("a", { href: `#/vms/${name}/${part}`, "aria-current": part === tab && "page" }, title),
  );
  return () => {
    const vm = watched.error?.kind === "not_found" ? undefined : watched.value;
    return [
      header([name, " ", vm && badge(vmState(vm))], command(words.split(" "), name), vm && vmButtons(vm)),
      h("nav.tabs", { "aria-label": `VM ${name}` }, links),
      loaded({ value: vm, error: watched.error }, content),
    ];
  };
}
