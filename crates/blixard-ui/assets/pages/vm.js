// One VM: its details, log, console and screen.

import { command } from "../actions.js";
import { path } from "../api.js";
import { historyCard } from "../chart.js";
import { h } from "../dom.js";
import { bytes, labels, mebibytes, port, sentence } from "../format.js";
import { resource, state, stream } from "../state.js";
import { badge, card, facts, header, joined, latestEvents, loaded, meter, moment, nodeLink, tags } from "../widgets.js";
import { consoleTab, logTab, screenTab } from "./guest.js";
import { lastReport, vmButtons, vmState } from "./vms.js";

/** Tabs by their part of the address: title, verb of `blixard vm`, and content. */
const TABS = new Map([
  ["", ["Details", "status", detailsTab]],
  ["log", ["Log", "logs", logTab]],
  ["console", ["Console", "console", consoleTab]],
  ["screen", ["Screen", "screen", screenTab]],
]);

function status(vm) {
  const transfer = vm.live?.transfer;
  const fetched = transfer && `${bytes(transfer.bytes_done)} of ${bytes(transfer.bytes_total)}`;
  return facts({
    State: badge(vmState(vm)),
    "Last report": lastReport(vm),
    Reason: vm.reason,
    Since: moment(vm.unknown_since ?? vm.since),
    Node: nodeLink(vm.node),
    "Image transfer": transfer && meter("Image transfer", transfer.bytes_done, transfer.bytes_total, fetched),
    Addresses: vm.guest && joined(vm.guest.addresses),
    Accelerator: vm.live?.accelerator,
    Restarts: vm.restarts,
    "Last exit": vm.live?.last_exit,
    Created: moment(vm.created_at),
  });
}

function configuration(vm) {
  return facts({
    Description: vm.options?.description || null,
    Image: vm.image,
    Processors: vm.vcpus,
    Memory: mebibytes(vm.memory_mib),
    Disk: mebibytes(vm.disk_mib),
    "Published ports": tags(vm.publish.map(port)),
    Restart: typeof vm.restart === "string" ? vm.restart : `on failure, ${vm.restart["on-failure"].limit} times`,
    Labels: tags(labels(vm.options?.labels ?? {})),
    Shell: h("code", command("vm", "ssh", vm.name)),
  });
}

function detailsTab(signal, name) {
  const placement = resource(path`/v1/vms/${name}/explain`, signal, { on: /^(vm (placed|deleted|stopped)|node )/ });
  const history = historyCard((spanS) => path`/v1/vms/${name}/history?span_s=${spanS}`, signal);
  const verdict = ({ node, text }) => h("li", nodeLink(node), h("span", sentence(text)));
  return (vm) => [
    h("div.columns", card("Status", status(vm)), card("Configuration", configuration(vm))),
    vm.node === null
      ? card(
          "Placement",
          loaded(placement, ({ verdicts }) => h("ul.events", verdicts.map(verdict))),
        )
      : history(vm.node),
    card(
      "Latest events",
      latestEvents(
        state.events.filter((event) => event.vm === name),
        10,
      ),
    ),
  ];
}

export function vmPage(signal, name, part) {
  const tab = TABS.has(part) ? part : "";
  const [, verb, openTab] = TABS.get(tab);
  const content = openTab(signal, name);
  const watched = stream(
    path`/v1/vms/${name}/watch`,
    signal,
    () => undefined,
    (_, vm) => vm,
  );
  const link = ([part, [title]]) =>
    h("a", { href: `#/vms/${name}/${part}`, "aria-current": part === tab && "page" }, title);
  return () => {
    const vm = watched.error?.kind === "not_found" ? undefined : watched.value;
    return [
      header([name, " ", vm && badge(vmState(vm))], command("vm", verb, name), vm && vmButtons(vm, true)),
      h("nav.tabs", { "aria-label": `VM ${name}` }, [...TABS].map(link)),
      loaded({ value: vm, error: watched.error }, content),
    ];
  };
}
