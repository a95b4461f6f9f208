// The tabs of a VM with its state and its network.

import { button, choice, command, field, openForm } from "../actions.js";
import { request, url } from "../api.js";
import { historyCard } from "../chart.js";
import { h } from "../dom.js";
import { MIB, bytes, count, labels, mebibytes, quote } from "../format.js";
import { hasMajority, projectOf, resource, state, usageOfVms } from "../state.js";
import { clause, told } from "../text.js";
import {
  ago,
  badge,
  card,
  facts,
  hint,
  joined,
  latestEvents,
  load,
  loaded,
  moment,
  nodeLink,
  progress,
  tags,
  toolCard,
} from "../widgets.js";
import { followDomains } from "./domains.js";
import { openEditForm, openUpdateForm } from "./form.js";
import { followLastWrites, lastWritesOffer } from "./last-writes.js";
import { portLinks } from "./ports.js";
import { isOff, lastReport, recovery, vmAddresses, vmState } from "./state.js";

/** @type {(name: string, section: string, title?: string) => Described} */
export const editButton = (name, section, title = "Change") =>
  button(title, () => openEditForm(name, section), { subject: section.toLowerCase(), project: projectOf(name) });

/** @type {(vm: Vm, domains: Content) => Content} */
function status(vm, domains) {
  const [transfer, cloudInit] = [vm.live?.transfer, vm.guest?.cloud_init];
  return facts({
    State: badge(vmState(vm)),
    Health: vm.options?.health && badge(vm.options.health),
    "Last report": lastReport(vm),
    Reason: vm.reason && told(vm.reason),
    Accelerator: vm.options?.is_emulated && h("span.badge.warn", "emulated, without KVM"),
    "Private network": vm.options?.lacks_private_network && h("span.badge.warn", "missing in this run"),
    Since: moment(vm.unknown_since ?? vm.since),
    Host: nodeLink(vm.node),
    "Image transfer": transfer && progress("fetching", transfer.bytes_done, transfer.bytes_total),
    "In progress":
      Boolean(vm.options?.jobs?.length) && h("a", { href: "#/operations" }, clause(vm.options?.jobs?.join(", ") ?? "")),
    Addresses: joined(vmAddresses(vm)),
    "Published ports": (vm.options?.network?.publish ?? vm.publish).length > 0 && portLinks(vm),
    Domains: domains,
    "cloud-init": cloudInit && [
      cloudInit.is_finished ? "finished" : "running",
      cloudInit.error && hint(cloudInit.error),
    ],
    Image: [vm.image, vm.live?.accelerator && ` (${vm.live.accelerator})`],
    Description: vm.options?.description,
    Labels: tags(labels(vm.options?.labels ?? {})),
    Restarts: vm.restarts || null,
    "Last exit": vm.live?.last_exit && clause(vm.live.last_exit),
  });
}

/** @type {(vm: Vm, used: Api["UsageView"] | undefined) => Content} */
function size(vm, used) {
  const now = vm.options?.size_until_restart ?? vm;
  const later = (/** @type {string} */ text) => h("span.badge.warn", `${text} from the next start`);
  const [cpu, memory] = [used?.cpu_permille, used?.memory_bytes];
  return facts({
    CPUs: [
      load(cpu, 0, 1000, [count(now.vcpus, "CPU"), cpu != null && `, ${Math.round(cpu / 10)} % busy`]),
      now.vcpus !== vm.vcpus && later(`${vm.vcpus}`),
    ],
    Memory: [
      load(memory, 0, now.memory_mib * MIB, [mebibytes(now.memory_mib), memory != null && `, takes ${bytes(memory)}`]),
      now.memory_mib !== vm.memory_mib && later(mebibytes(vm.memory_mib)),
    ],
    Disk: load(used?.disk_bytes, 0, vm.disk_mib * MIB, [
      mebibytes(vm.disk_mib),
      used && `, takes ${bytes(used.disk_bytes)}`,
    ]),
  });
}

/** Describes what the loss of its host does to a VM. @param {Vm} vm */
function ifHostIsLost(vm) {
  const { protection: automatic, last_backup: backup, backup_failure: failure } = vm.options ?? {};
  const { backup_obstacle: obstacle, retention_failure: retention, last_verification: verification } = vm.options ?? {};
  const gap = automatic?.gap;
  const outcome = {
    HA: "HA restarts it on another host.",
    "HA at risk": gap && ["HA is at risk: ", clause(gap.reason), ". ", told(gap.advice), "."],
    replica: "You can continue it from a replica.",
    backup: "You can restore it from a backup.",
    "no copy": "Its data is lost with the host: it has no replica and no backup.",
  };
  return [
    h("p", outcome[recovery(vm)], backup && ` Its last backup was ${ago(backup.point.created_at)}.`),
    vm.options?.inherited?.map(({ setting, value, policy }) =>
      hint(
        `${setting} ${value}, from `,
        policy ? h("a", { href: "#/policies" }, `policy ${policy}`) : "a former policy",
      ),
    ),
    vm.options?.snapshot_obstacle && h("p.banner.bad", "Its snapshots fail: ", clause(vm.options.snapshot_obstacle)),
    failure && h("p.banner.bad", "A backup has failed: ", clause(failure.reason)),
    obstacle && h("p.banner.bad", "Its schedule makes no backups: ", clause(obstacle)),
    retention && h("p.banner.warn", "Its retention frees no space: ", clause(retention.reason)),
    verification?.failure &&
      h("p.banner.bad", "The verification of its backups has failed: ", clause(verification.failure)),
  ];
}

/** Loads the definition of a container's VM, or nothing for another kind of image. @param {string} name */
async function loadContainer(name) {
  const view = await request("GET /v1/definitions/{name}", { name, stale: true });
  const parameters = { name: view.definition.image, stale: true };
  const image = await request("GET /v1/images/{name}", parameters, undefined, projectOf(name));
  return image.is_container ? view : undefined;
}

/** @type {(vm: Vm, view: Api["DefinitionView"]) => Content} */
function containerCard(vm, { definition, env_hash }) {
  const { env, entrypoint, command: words, workdir, user, mounts = {} } = definition.container ?? {};
  const { shares = {}, privileged } = definition.container ?? {};
  const { name } = vm;
  const isStopped = isOff(vm) && vm.phase !== "running";
  const line = (/** @type {string[]} */ list) => (list.length ? h("code", list.map(quote).join(" ")) : "none");
  const folders = Object.entries(mounts).map(([volume, path]) => h("div", `${volume} at `, h("code", path)));
  const mounted = Object.entries(shares).map(([path, { source }]) => h("div", `${source} at `, h("code", path)));
  return toolCard(
    "Container",
    [
      isStopped && button("Update image", () => openUpdateForm(name), { subject: `of ${name}` }),
      editButton(name, "Container"),
    ],
    facts({
      "Entry point": entrypoint && line(entrypoint),
      Command: words && line(words),
      // Their values may be passwords.
      Variables: env ? tags(Object.keys(env)) : env_hash && "hidden from viewers",
      "Working directory": workdir,
      User: user,
      Volumes: folders.length > 0 && folders,
      Shares: mounted.length > 0 && mounted,
      Privileged: privileged && "yes, within its VM",
    }),
    hint("The image decides what is not set here.", !isStopped && " Stop the VM to give it another image."),
  );
}

/** @type {Tab} */
export function detailsTab(signal, name) {
  const placement = resource(() => request("GET /v1/vms/{name}/explain", { name }), signal, {
    on: /^(vm (placed|deleted|stopped)|node )/,
  });
  const history = historyCard(
    (/** @type {number} */ span_s) => url("GET /v1/vms/{name}/history", { name, span_s }),
    signal,
  );
  const container = resource(() => loadContainer(name), signal, { on: /^state$/ });
  const usage = usageOfVms(signal);
  const domainsOf = followDomains(signal);
  const lastWrites = followLastWrites(signal, () => [name]);
  const verdicts = (/** @type {Api["ExplainView"]} */ { verdicts }) =>
    h("ul.events", ...verdicts.map(({ node, text }) => h("li", nodeLink(node), h("span", told(text)))));
  return (vm) => [
    lastWrites.value?.get(name)?.map((snapshot) => h("section.banner.good", lastWritesOffer(vm, snapshot))),
    h(
      "div.columns",
      card("Status", status(vm, domainsOf(vm))),
      h(
        "div.stack",
        container.value && containerCard(vm, container.value),
        toolCard("Size", editButton(name, "Size"), size(vm, usage.value?.get(vm.id))),
        hasMajority() && toolCard("If its host is lost", editButton(name, "Protection"), ifHostIsLost(vm)),
      ),
    ),
    vm.node == null
      ? card("Placement", loaded(placement, verdicts))
      : history(vm.node, { memory_bytes: vm.memory_mib * MIB, disk_bytes: vm.disk_mib * MIB }),
    card(
      "Latest events",
      latestEvents(
        state.events.filter((event) => event.vm === name),
        10,
      ),
    ),
  ];
}

/** @param {string} name */
function openReachForm(name) {
  openForm({
    title: `May ${name} connect?`,
    fields: [
      field("To the VM", "to", { required: true }),
      field("Port", "port", { type: "number", min: 1, max: 65_535, placeholder: "any" }),
      choice("Protocol", "protocol", ["tcp", "udp"]),
    ],
    submit: "Explain",
    plan({ to, port, protocol }) {
      const ports = port ? `${port}/${protocol}` : null;
      return {
        command: command("net", "explain", name, (to || "VM") + (ports ? `:${ports}` : "")),
        run: () => request("GET /v1/vms/{name}/reach", { name, to, ports }),
        result: ({ is_allowed, reason, advice }) =>
          h("p.banner", { class: is_allowed ? "good" : "warn" }, told(reason), advice && hint(told(advice))),
      };
    },
  });
}

/** @type {Tab} */
export function networkTab(signal, name) {
  const domainsOf = followDomains(signal);
  return (vm) => networkCard(name, vm, domainsOf(vm));
}

/** @type {(name: string, vm: Vm, domains: Content) => Content} */
function networkCard(name, vm, domains) {
  const own = vm.options?.network;
  const lans = (vm.options?.lans ?? []).map(({ network, ip, mac }) =>
    h("div", h("span.name", network), ` ${ip ?? "DHCP"}, ${mac}`),
  );
  const buttons = [
    own && button("Explain a connection", () => openReachForm(name), { role: "viewer", worksAlone: true }),
    editButton(name, "Network"),
  ];
  return toolCard(
    "Network",
    buttons,
    facts({
      Network: own ? ["private, as ", h("code", `${name}.internal`)] : "a NAT of its own",
      Addresses: joined(vmAddresses(vm)),
      "Published ports": portLinks(vm),
      Domains: domains,
      "MAC address": vm.options?.mac,
      "Other VMs":
        own &&
        (own.isolate ? ["may not connect", own.allow.length > 0 && [", except ", tags(own.allow)]] : "may connect"),
      "May reach outside": own?.outbound,
      "Cards in LANs": lans.length > 0 && lans,
    }),
  );
}
