// Projects, with their use beside their limits.

import { button, checkbox, choice, command, confirmButton, field, flag, openForm } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { mebibytes } from "../format.js";
import { createButton } from "../pages/vms.js";
import { SIZE, inMib, quantityField } from "../pickers/quantity.js";
import { DEFAULT_POOL, loadPools } from "../pickers/resources.js";
import { DEFAULT_PROJECT, isConfined, loadProjects, may, resource } from "../state.js";
import { table } from "../table.js";
import { card, header, hint, loaded, meter } from "../widgets.js";

/** @typedef {Api["Project"]} Project */
/** @typedef {Api["ProjectView"]} View */

const LIMITS = /** @type {const} */ (["vms", "vcpus", "memory", "disk"]);
/** Lists of a project, each with the flag that adds to it. */
const LISTS = /** @type {const} */ ([
  ["lans", "--lan"],
  ["targets", "--target"],
  ["devices", "--device"],
  ["pools", "--pool"],
  ["ports", "--ports"],
  ["domains", "--domain"],
]);
/** @type {Record<string, string>} */
const OUTBOUND = { none: "nothing outside", internet: "the internet", all: "the internet and the hosts' networks" };

/** Returns the command that turns a project into another. @type {(before: Project | undefined, after: Project) => string} */
function commandOf(before, after) {
  const limits = LIMITS.map((key) =>
    after[key] == null ? before?.[key] != null && ["--unset", key] : flag(`--${key}`, after[key]),
  );
  const lists = LISTS.map(([key, name]) => [
    Boolean(before?.[key]?.length) && ["--unset", key],
    after[key]?.map((item) => flag(name, item)),
  ]);
  const outbound = after.outbound !== (before?.outbound ?? "internet") && flag("--outbound", after.outbound);
  return command("project", before ? "set" : "create", after.name || "NAME", limits, lists, outbound);
}

/** @param {Project} [before] */
async function openProjectForm(before) {
  const [lans, targets, devices, pools] = await Promise.all([
    request("GET /v1/lans"),
    request("GET /v1/targets"),
    request("GET /v1/devices"),
    loadPools(),
  ]);
  // A project keeps what it names, even if that has been deleted since.
  /** @type {(key: "lans" | "targets" | "devices" | "pools", verb: string, all: { name: string }[]) => Content} */
  const switches = (key, verb, all) =>
    [...new Set([...all.map(({ name }) => name), ...(before?.[key] ?? [])])].map((name) =>
      checkbox(`${verb} ${name}`, `${key}/${name}`, before?.[key]?.includes(name)),
    );
  const number = { type: "number", min: 0, placeholder: "no limit" };
  openForm({
    title: before ? `Change ${before.name}` : "Create a project",
    manual: "teams.md",
    text: "Stopped VMs count too, and a disk counts once more for each replica.",
    fields: [
      !before && field("Name", "name", { required: true, maxlength: 32, pattern: "[a-z0-9\\-]+" }),
      field("VMs", "vms", { ...number, value: before?.vms }),
      field("CPUs", "vcpus", { ...number, value: before?.vcpus }),
      quantityField("Memory", "memory", SIZE, { value: before?.memory, placeholder: "no limit" }),
      quantityField("Disks and volumes", "disk", SIZE, { value: before?.disk, placeholder: "no limit" }),
      switches(
        "pools",
        "Reserve pool",
        pools.filter(({ name }) => name !== DEFAULT_POOL),
      ),
      before?.name !== DEFAULT_PROJECT && [
        field("May publish at ports", "ports", { value: before?.ports?.join(" "), placeholder: "none, or 8000-8099" }),
        field("May have domains", "domains", {
          value: before?.domains?.join(" "),
          placeholder: "none, or shop.example.org@all",
        }),
        choice("Guests may reach", "outbound", Object.entries(OUTBOUND), before?.outbound ?? "internet"),
        switches("lans", "May use LAN", lans),
        switches("targets", "May use target", targets),
        switches(
          "devices",
          "May use device",
          devices.map(({ definition }) => definition),
        ),
      ],
    ],
    submit: before ? "Save" : "Create",
    plan(values) {
      const project = before?.name ?? values.name;
      const checked = (/** @type {string} */ key) =>
        Object.keys(values).flatMap((name) => (name.startsWith(`${key}/`) ? name.slice(key.length + 1) : []));
      /** @type {Project} */
      const definition = {
        name: project,
        vms: values.vms ? Number(values.vms) : undefined,
        vcpus: values.vcpus ? Number(values.vcpus) : undefined,
        memory: values.memory || undefined,
        disk: values.disk || undefined,
        lans: checked("lans"),
        targets: checked("targets"),
        devices: checked("devices"),
        pools: checked("pools"),
        ports: values.ports?.split(/[\s,]+/).filter(Boolean),
        domains: values.domains?.split(/[\s,]+/).filter(Boolean),
        outbound: values.outbound ?? before?.outbound,
      };
      const put = (/** @type {boolean} */ dry_run) =>
        request("PUT /v1/projects/{project}", { project }, { definition, only_new: !before, dry_run });
      return {
        command: commandOf(before, definition),
        check: () => put(true).then(() => null),
        run: () => put(false),
        done: `Project ${project} is ${before ? "changed" : "created"}.`,
      };
    },
  });
}

/** @param {boolean} isMain */
export const projectButton = (isMain) =>
  button("Create project", () => openProjectForm(), { role: "admin", kind: isMain && "primary", picture: "add" });

/** @param {View} view */
function buttons({ definition }) {
  const project = definition.name;
  if (!may("admin")) return [];
  return [
    button("Change", () => openProjectForm(definition), { subject: project, role: "admin" }),
    project !== DEFAULT_PROJECT &&
      confirmButton("Delete", project, "It must be empty. Its roles and its rules of single sign-on end.", {
        command: command("project", "delete", project),
        run: () => request("DELETE /v1/projects/{project}", { project }),
        done: `Project ${project} is deleted.`,
        role: "admin",
      }),
  ];
}

/** @type {(title: string, limit: (typeof LIMITS)[number], use: keyof View["used"], format: (amount: number) => string) => Column<View>} */
const quotaColumn = (title, limit, use, format) => [
  title,
  ({ used }) => used[use],
  ({ definition, used }) => {
    const given = definition[limit];
    if (given == null) return [h("span.whole", format(used[use])), hint("no limit")];
    const most = typeof given === "string" ? inMib(given) : given;
    const text = `${format(used[use])} of ${format(most)}`;
    const shown = used[use] < most ? text : [text, " ", h("span.badge.warn", "full")];
    return meter(`${title} of ${definition.name}`, used[use], most, shown);
  },
];

/** @param {View} view */
function allowed({ definition }) {
  const { name, lans = [], targets = [], devices = [], pools = [], ports = [], outbound = "internet" } = definition;
  if (name === DEFAULT_PROJECT) return "everything";
  const others = [
    ...lans.map((lan) => `LAN ${lan}`),
    ...targets.map((target) => `target ${target}`),
    ...devices.map((device) => `device ${device}`),
    ...pools.map((pool) => `pool ${pool}`),
    ...ports.map((range) => `ports ${range}`),
  ];
  return [OUTBOUND[outbound], ...others].join(", ");
}

/** @type {Page} */
export function projectsPage(signal) {
  const projects = resource(loadProjects, signal, { on: /^state$/ });
  const list = table({
    name: "projects",
    key: (/** @type {View} */ project) => project.definition.name,
    empty: () => "Projects need an upgraded cluster.",
    hasFilter: true,
    columns: [
      ["Name", (project) => project.definition.name, (project) => h("span.name", project.definition.name)],
      quotaColumn("VMs", "vms", "vms", String),
      quotaColumn("CPUs", "vcpus", "vcpus", String),
      quotaColumn("Memory", "memory", "memory_mib", mebibytes),
      quotaColumn("Disks", "disk", "disk_mib", mebibytes),
      ["May use", allowed],
      ["Actions", null, buttons],
    ],
  });
  return () => [
    header("Projects", command("project", "list"), isConfined() ? createButton(true) : projectButton(true)),
    card(null, loaded(projects, list)),
  ];
}
