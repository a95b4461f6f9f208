// One host, and the actions on hosts.

import {
  actionButton,
  button,
  checkbox,
  command,
  confirmButton,
  field,
  flag,
  menu,
  openForm,
  endedProtections,
} from "../actions.js";
import { request, url } from "../api.js";
import { historyCard } from "../chart.js";
import { h } from "../dom.js";
import { MIB, count, duration, labels, mebibytes, quote, sentence } from "../format.js";
import { icon } from "../icons.js";
import { rowsField } from "../rows.js";
import { hasMajority, hostName, hostWord, may, nodes, resource, state, stateOfHost, vmsOn } from "../state.js";
import { told } from "../text.js";
import {
  badge,
  card,
  facts,
  header,
  hint,
  joined,
  latestEvents,
  load,
  loaded,
  nodeLink,
  tags,
  toolCard,
  vmLink,
} from "../widgets.js";
import { vmTable } from "./vms.js";

/** Time after which the checks of a host, and its last figures, are loaded again. */
export const CHECK_EVERY_MS = 60_000;
const LISTED_MAX = 20;

/**
 * Resources of a host: title, field of its capacity, format, and the share of the capacity that a sample uses.
 * @type {[string, keyof Api["Resources"], (amount: number) => string, (sample: Api["SampleView"], node: Host) => number][]}
 */
export const RESOURCES = [
  ["CPUs", "vcpus", String, (sample) => sample.cpu_permille / 1000],
  ["Memory", "memory_mib", mebibytes, (sample, node) => sample.memory_bytes / MIB / node.capacity.memory_mib],
  ["Disk", "disk_mib", mebibytes, (sample, node) => sample.disk_bytes / MIB / node.capacity.disk_mib],
];

/** Describes the use and the reservation of a resource. @type {(node: Host, kind: (typeof RESOURCES)[0], sample?: Api["SampleView"]) => Content} */
export function hostLoad(node, [, field, format, share], sample) {
  const [reserved, capacity] = [node.used[field], node.capacity[field]];
  const used = sample && capacity ? share(sample, node) : null;
  const text =
    used != null && (field === "vcpus" ? `${Math.round(100 * used)} % busy` : `${format(used * capacity)} used`);
  return [
    load(used && used * capacity, reserved, capacity, text || "use unknown"),
    hint(`${format(reserved)} of ${format(capacity)} reserved`),
  ];
}

/** Loads the figures of a host's last hour. @param {number} node */
export const lastHour = (node) => request("GET /v1/history", { node, span_s: 3600 });

/** @param {Host} node */
export function hostState(node) {
  const cordon = state.cordons.value?.find((cordon) => cordon.node === node.id);
  return [badge(stateOfHost(node)), cordon && [" ", badge(cordon.is_draining ? "draining" : "cordoned")]];
}

/** Describes what `doctor` has found. @type {(findings: (Api["Finding"] & { node?: number | null })[]) => Content} */
export function findingList(findings) {
  const items = findings
    .slice(0, LISTED_MAX)
    .map(({ severity, says, advice, node }) =>
      h(
        "li",
        { class: severity === "failure" ? "bad" : "warn" },
        icon("warn"),
        h("div", node != null && [nodeLink(node), ": "], told(says), advice && hint(told(advice))),
      ),
    );
  return h("ul.findings", items.length ? items : h("li.good", icon("good"), "No problems found."));
}

function openJoinForm() {
  openForm({
    title: "Add a host",
    manual: "hosts.md",
    text: "Run the command below on a computer that reaches the new host by ssh. It installs Blixard and QEMU there, and joins the host to this cluster. The user must be root, or may use sudo.",
    fields: [
      field("User and host, as for ssh", "destination", { required: true, placeholder: "root@attic" }),
      field("Port of ssh", "port", { type: "number", min: 1, max: 65_535, placeholder: "22" }),
      field("File of the private key", "identity", { placeholder: "as ssh chooses" }),
    ],
    submit: "Copy the command",
    plan({ destination, port, identity }) {
      const hosts = destination.match(/\S+/g) ?? "USER@HOST";
      // The shell would not expand a ~ in quotes.
      const file = identity.trim().replace(/^~\//, "");
      const key = file && ` --identity ${identity.trim().startsWith("~/") ? "~/" : ""}${quote(file)}`;
      const line = command("host", "add", hosts, flag("--port", port)) + key;
      return {
        command: line,
        run: () => navigator.clipboard.writeText(line),
        done: "The command is copied. The host appears here when the command has finished.",
      };
    },
  });
}

export const joinButton = (isMain = false) =>
  button("Add host", openJoinForm, { role: "admin", picture: "host", kind: isMain && "primary" });

/** @type {(node: number) => Action} */
const uncordon = (node) => ({
  command: command("host", "uncordon", hostWord(node)),
  run: () => request("DELETE /v1/nodes/{node}/cordon", { node }),
  done: `Host ${hostName(node)} gets VMs again.`,
  role: "admin",
});

/** Describes planned moves. @param {Api["PlannedMove"][]} moves */
export function moveList(moves) {
  const item = (/** @type {Api["PlannedMove"]} */ { kind, name, to, mode, obstacle }) =>
    h(
      "li",
      `${sentence(kind)} ${name}`,
      to != null && ` goes to ${hostName(to)}`,
      mode && ` (${mode})`,
      obstacle && hint(told(obstacle.reason)),
    );
  return moves.length
    ? h(
        "ul.changes",
        moves.slice(0, LISTED_MAX).map(item),
        moves.length > LISTED_MAX && h("li", `and ${moves.length - LISTED_MAX} more`),
      )
    : hint("Nothing has to migrate.");
}

/** @param {number} node */
function openDrainForm(node) {
  openForm({
    title: `Drain ${hostName(node)}`,
    manual: "patch-a-host.md",
    text: "Its VMs, volumes and replicas migrate to other hosts, and it gets no new ones until you end the cordon.",
    fields: checkbox("Shut guests down that cannot migrate live", "cold"),
    submit: "Drain",
    plan: ({ cold }) => ({
      command: command("host", "drain", hostWord(node), cold && "--cold"),
      check: async () =>
        moveList((await request("GET /v1/nodes/{node}/drain", { node, allows_cold: Boolean(cold) })).moves),
      run: () => request("PUT /v1/nodes/{node}/cordon", { node }, { drains: true, allows_cold: Boolean(cold) }),
      done: "The drain has begun. The page Operations shows its progress.",
    }),
  });
}

/** @param {number} node */
function openRemoveForm(node) {
  const name = hostName(node);
  openForm({
    title: `Remove ${name} from the cluster?`,
    text: "Drain a host that works first. It can return only as a new member.",
    fields: checkbox("Even if VMs or data are only on this host, and are lost", "force"),
    submit: "Remove",
    isDestructive: true,
    plan: ({ force }) => ({
      command: command("host", "remove", hostWord(node), force && "--force"),
      losses: () => endedProtections({ removed_node: node }),
      run: () =>
        request("POST /v1/nodes/{node}/remove", { node }, { force: Boolean(force) }).then(() => (location.hash = "#/")),
      done: `Host ${name} is removed.`,
    }),
  });
}

/** @param {Host} host */
function openLabelForm({ id: node, labels: present, assigned_labels: assigned = [] }) {
  const { name = "", ...others } = present;
  const shown = Object.entries(others);
  openForm({
    title: `Name and labels of ${hostName(node)}`,
    text: "The label site groups hosts that are near each other. Hosts of one zone may fail together.",
    fields: [
      field("Name", "name", { value: name, placeholder: "that of its system" }),
      rowsField({
        label: "Labels",
        name: "labels",
        text: JSON.stringify(shown),
        columns: [{ title: "Key" }, { title: "Value" }],
        parse: JSON.parse,
        format: (rows) => JSON.stringify(rows.filter(([key]) => key)),
        adds: "Add a label",
      }),
    ],
    submit: "Save",
    plan(values) {
      /** @type {Map<string, string>} */
      const wanted = new Map(JSON.parse(values.labels));
      if (values.name.trim()) wanted.set("name", values.name.trim());
      const set = Object.fromEntries([...wanted].filter(([key, value]) => present[key] !== value));
      const unset = Object.keys(present).filter((key) => !wanted.has(key));
      const configured = unset.filter((key) => !assigned.includes(key));
      const note = `Only the host's configuration can remove ${configured.join(", ")}.`;
      return {
        command: command(
          "host",
          "label",
          hostWord(node),
          labels(set),
          unset.map((key) => flag("--unset", key)),
        ),
        check: async () => configured.length > 0 && h("p.banner.warn", note),
        run: () => request("POST /v1/nodes/{node}/labels", { node }, { set, unset }),
        done: "The labels are saved.",
      };
    },
  });
}

/** @param {Host} host */
export function hostButtons({ id: node, role }) {
  const [subject, isCordoned] = [hostName(node), state.cordons.value?.some((cordon) => cordon.node === node)];
  /** @type {(words: unknown[], run: Action["run"], done: string, role?: Role) => Action} */
  const action = (words, run, done, role = "admin") => ({ command: command(words), run, done, role });
  return [
    button("Drain", () => openDrainForm(node), { subject, role: "admin", picture: "transfer" }),
    isCordoned
      ? actionButton("End cordon", `of ${subject}`, uncordon(node))
      : actionButton(
          "Cordon",
          subject,
          action(
            ["host", "cordon", hostWord(node)],
            () => request("PUT /v1/nodes/{node}/cordon", { node }, {}),
            `Host ${subject} gets no new VMs.`,
          ),
        ),
    menu(
      subject,
      role === "voter" &&
        actionButton(
          "Transfer leadership",
          `to ${subject}`,
          action(
            ["cluster", "transfer-leader", hostWord(node)],
            () => request("POST /v1/cluster/leader", {}, { to: node }),
            `Host ${subject} leads.`,
          ),
        ),
      actionButton(
        "Free unused image data",
        `on ${subject}`,
        action(
          ["image", "gc", "--host", hostWord(node)],
          () => request("POST /v1/cache/gc", { node }),
          "The unused data is deleted.",
          "operator",
        ),
      ),
      confirmButton(
        "Restart the router",
        `of ${subject}`,
        "Its guests lose their connections to the outside.",
        action(
          ["net", "restart", "--host", hostWord(node)],
          () => request("POST /v1/net/restart", { node }),
          "The router is replaced.",
        ),
        true,
      ),
      button("Remove", () => openRemoveForm(node), { subject, role: "admin", kind: "risky" }),
    ),
  ];
}

/** @type {(loss_ms: number | null | undefined, is_in_sync: boolean | undefined) => string} */
function lossText(loss_ms, is_in_sync) {
  if (is_in_sync) return ", with every flushed write";
  return loss_ms == null ? "" : `, without its last ${duration(loss_ms)}`;
}

/** Describes what the loss of a host would do. @param {Api["WhatIfView"]} view */
function whatIf({ has_majority, vms }) {
  const item = (/** @type {Api["WhatIfVm"]} */ { name, to, reason, loss_ms, is_in_sync }) =>
    h(
      "li",
      vmLink(name),
      to == null
        ? [" stays down", reason && hint(told(reason))]
        : [" restarts on ", nodeLink(to), lossText(loss_ms, is_in_sync)],
    );
  return [
    h(
      "p",
      has_majority
        ? "The cluster keeps its majority."
        : h("strong", "The cluster loses its majority, and accepts no changes."),
    ),
    vms.length > 0 &&
      h(
        "ul.changes",
        vms.slice(0, LISTED_MAX).map(item),
        vms.length > LISTED_MAX && h("li", `and ${count(vms.length - LISTED_MAX, "other VM")}`),
      ),
  ];
}

/** @type {Page} */
export function hostPage(signal, part) {
  const id = Number(part);
  const list = vmTable(signal, () => "No VM is placed on this host.");
  const history = historyCard((/** @type {number} */ span_s) => url("GET /v1/history", { node: id, span_s }), signal);
  const again = { afterMs: () => CHECK_EVERY_MS };
  const [figures, checkup] = [
    resource(() => lastHour(id), signal, again),
    resource(() => request("GET /v1/doctor", { node: id }), signal, again),
  ];
  const loss = resource(() => request("GET /v1/cluster/what-if", { lose: part }), signal, { on: /^(vm|node) / });
  const details = (/** @type {Host} */ node) => [
    h(
      "div.columns",
      toolCard(
        "Details",
        [
          h("a", { href: `#/logs?node=${id}` }, "Log"),
          button("Name and labels", () => openLabelForm(node), { role: "admin", picture: "edit" }),
        ],
        facts({
          Number: id,
          Role: node.role ?? "joining",
          "Last contact":
            node.state === "unreachable" && node.last_contact_ms ? `${duration(node.last_contact_ms)} ago` : null,
          Version: node.version,
          QEMU: node.hypervisor?.qemu && `${node.hypervisor.qemu} (${node.hypervisor.accelerator})`,
          Architecture: node.hypervisor?.architecture,
          Limitations: node.hypervisor?.lacking.join(", "),
          Labels: tags(labels(node.labels)),
          Addresses: joined(node.addresses),
          Relay: node.relay_url,
          Key: h("code", node.endpoint_id),
        }),
      ),
      card(
        "Resources",
        facts(
          Object.fromEntries(RESOURCES.map((kind) => [kind[0], hostLoad(node, kind, figures.value?.samples.at(-1))])),
        ),
      ),
    ),
    h(
      "div.columns",
      may("operator") &&
        card(
          "Checks",
          loaded(checkup, ({ findings }) => findingList(findings.filter(({ severity }) => severity !== "ok"))),
        ),
      hasMajority() && card("If this host is lost", loaded(loss, whatIf)),
    ),
    history(id, { memory_bytes: node.capacity.memory_mib * MIB, disk_bytes: node.capacity.disk_mib * MIB }),
    card("VMs", list(vmsOn(id))),
    card(
      "Latest events",
      latestEvents(
        state.events.filter((event) => event.node === id),
        10,
      ),
    ),
  ];
  return () => {
    const node = nodes().find((node) => node.id === id);
    return [
      header(
        [hostName(id), " ", node && hostState(node)],
        command("host", "show", hostWord(id)),
        node && hostButtons(node),
      ),
      loaded(state.cluster, () => (node ? details(node) : h("p.empty", "The cluster has no such host."))),
    ];
  };
}
