// The properties of a VM's definition, as the fields of its form.

import { BANDWIDTH, MINUTES, SECONDS, SIZE } from "../../pickers/quantity.js";
import { retentionField, scheduleField, snapshotsField } from "../../pickers/schedule.js";
import { hostWord, nodes } from "../../state.js";

/**
 * @typedef {object} Property
 * @property {DefinitionPath} path Place in the definition. A list of disks or cards stands for its first or main one.
 * @property {string} label
 * @property {string} flag Flag of `vm create`, and the name of the field.
 * @property {"text" | "number" | "switch" | "choice" | "words" | "pairs" | "lines" | "texts" | "variables" | "area"} [kind]
 * @property {"ports" | "rules" | "volumes" | "mounts" | "lans" | "cds" | "devices"} [rows] Table with which its words are edited.
 * @property {import("../../pickers/quantity.js").Scale} [scale] Makes it a number with a unit.
 * @property {import("../../pickers/schedule.js").Field} [picker] Creates its field.
 * @property {[string, string][]} [words] Its possible words with their titles, each with a checkbox.
 * @property {"ha" | "backup"} [needs] Field without whose value it has no effect, and is hidden.
 * @property {string} [hint] Value that applies while the field is empty, or an example.
 * @property {import("../../actions.js").Choice[] | "hosts" | "targets" | "pools"} [choices]
 * @property {string[]} [ifEmptied] Flags of `vm set` that remove its value.
 * @property {boolean} [isBoolean] True for a choice whose values are "true" and "false".
 * @property {boolean} [isOn] Value of a switch that the definition leaves out.
 * @property {boolean} [isInLan] True for a property of the card in the first LAN.
 * @property {boolean} [isFixed] True if it cannot change after the creation.
 * @property {"replaces" | "none"} [set] How the flag of `vm set` changes a list, or "none" if no flag has this effect.
 */

/** Returns the choices of a switch that may also be left out. @type {(usual: string) => Partial<Property>} */
const onOrOff = (usual) => ({
  kind: "choice",
  isBoolean: true,
  choices: [
    ["", `default: ${usual}`],
    ["true", "on"],
    ["false", "off"],
  ],
});

/** Properties by their section. @type {Record<string, Property[]>} */
export const SECTIONS = {
  Size: [
    { path: "vcpus", label: "CPUs", flag: "vcpus", kind: "number", hint: "1" },
    { path: "memory", label: "Memory", flag: "memory", hint: "0.5", scale: SIZE },
    { path: "disks.size", label: "Disk", flag: "disk", hint: "as image", scale: SIZE },
    { path: "pool", label: "Pool", flag: "pool", kind: "choice", choices: "pools" },
  ],
  Container: [
    { path: "container.env", label: "Variables, as NAME=VALUE in each line", flag: "env", kind: "variables" },
    {
      path: "container.entrypoint",
      label: "Entry point, one argument in each line",
      flag: "entrypoint",
      kind: "texts",
      set: "none",
    },
    {
      path: "container.command",
      label: "Command, one argument in each line",
      flag: "command",
      kind: "texts",
      set: "none",
    },
    { path: "container.workdir", label: "Working directory", flag: "workdir", hint: "that of the image" },
    { path: "container.user", label: "User, as UID or UID:GID", flag: "user", hint: "that of the image" },
    { path: "container.mounts", label: "Mounted volumes", flag: "mounts", kind: "pairs", rows: "mounts", set: "none" },
    {
      path: "container.shares",
      label: "Shares, as /PATH=SERVER:/EXPORT,OPTIONS in each line",
      flag: "share",
      kind: "variables",
    },
    { path: "container.tmpfs", label: "Folders in memory, one in each line", flag: "tmpfs", kind: "lines" },
    {
      path: "container.read_only",
      label: "Read-only folders, one in each line",
      flag: "read-only",
      kind: "lines",
      set: "none",
    },
    { path: "container.sysctls", label: "Sysctls", flag: "sysctl", kind: "pairs", hint: "net.ipv4.ip_forward=1" },
    { path: "container.hosts", label: "Further host names", flag: "add-host", kind: "pairs", hint: "nas=192.168.1.5" },
    { path: "container.hostname", label: "Host name of the workload", flag: "hostname", hint: "that of the VM" },
    { path: "container.privileged", label: "Give the workload all capabilities", flag: "privileged", kind: "switch" },
    { path: "container.init", label: "Run an init as process 1", flag: "init", kind: "switch" },
    { path: "container.stop_signal", label: "Stop signal", flag: "stop-signal", hint: "that of the image" },
    { path: "container.stop_timeout", label: "Time for a stop", flag: "stop-timeout", hint: "10s" },
    {
      path: "container.health_check.command",
      label: "Health check, one argument in each line",
      flag: "health-cmd",
      kind: "texts",
      set: "none",
    },
    {
      path: "container.health_check.interval",
      label: "Time between checks",
      flag: "health-interval",
      hint: "that of the image",
    },
    {
      path: "container.health_check.timeout",
      label: "Time for a check",
      flag: "health-timeout",
      hint: "that of the image",
    },
    {
      path: "container.health_check.retries",
      label: "Failed checks until it is unhealthy",
      flag: "health-retries",
      kind: "number",
    },
    {
      path: "container.health_check.start_period",
      label: "Time for the start",
      flag: "health-start-period",
      hint: "that of the image",
    },
    {
      path: "container.health_check.start_interval",
      label: "Time between checks at the start",
      flag: "health-start-interval",
      hint: "that of the image",
      set: "none",
    },
  ],
  General: [
    { path: "description", label: "Description", flag: "description" },
    { path: "labels", label: "Labels", flag: "label", kind: "pairs", hint: "none, or team=shop tier=web" },
    {
      path: "restart",
      label: "Restart when it ends",
      flag: "restart",
      kind: "choice",
      choices: [["", "after a failure"], ["on-failure:3", "after a failure, at most 3 times"], "always", "never"],
    },
    { path: "volumes", label: "Volumes", flag: "volume", kind: "words", rows: "volumes" },
    { path: "protect", label: "Locked: refuse to delete it", flag: "locked", kind: "switch" },
    {
      path: "cdrom",
      label: "Install from the image as a CD",
      flag: "cdrom",
      kind: "switch",
      isFixed: true,
      set: "none",
    },
  ],
  "First boot": [
    {
      path: "first_boot.ssh_keys",
      label: "Public ssh keys, one in each line",
      flag: "ssh-key",
      kind: "lines",
      set: "replaces",
    },
    { path: "first_boot.user_data", label: "User data for cloud-init", flag: "user-data", kind: "area", set: "none" },
    {
      path: "first_boot.files",
      label: "Files from documents, as PATH=doc:DOCUMENT/KEY",
      flag: "config-file",
      kind: "lines",
      set: "replaces",
    },
    {
      path: "first_boot.inline_files",
      label: "Further files, as PATH=TEXT in each line",
      flag: "inline-files",
      kind: "variables",
      set: "none",
    },
    {
      path: "first_boot.enabled",
      label: "Configure it with cloud-init",
      flag: "cloud-init",
      kind: "switch",
      isOn: true,
    },
    {
      path: "first_boot.login",
      label: "Prepare the shell of root",
      flag: "login",
      kind: "switch",
      isOn: true,
      set: "none",
    },
  ],
  Network: [
    {
      path: "network_cards.network",
      label: "Network",
      flag: "net",
      kind: "choice",
      choices: [["", "default: private"], "private", ["user", "a NAT of its own"]],
      set: "none",
    },
    { path: "network_cards.publish", label: "Published ports", flag: "publish", kind: "words", rows: "ports" },
    {
      path: "network_cards.domains",
      label: "Domains",
      flag: "domain",
      kind: "words",
      hint: "NAME:PORT@HOST, as in wiki.example.org:80@cloud",
    },
    {
      path: "network_cards.outbound",
      label: "May reach outside",
      flag: "outbound",
      kind: "choice",
      choices: [["", "all"], "internet", "none"],
    },
    { path: "network_cards.isolate", label: "Isolate it from other VMs", flag: "isolate", kind: "switch" },
    { path: "network_cards.allow", label: "While it is isolated, allow", flag: "allow", kind: "words", rows: "rules" },
    { path: "network_cards.mac", label: "MAC address", flag: "main-mac", hint: "random", set: "none" },
    { path: "network_cards", label: "Further cards in LANs", flag: "lans", kind: "words", rows: "lans", set: "none" },
    {
      path: "network_cards.ip",
      label: "Address in the first LAN",
      flag: "ip",
      hint: "DHCP, or 192.168.1.50/24",
      isInLan: true,
    },
    { path: "network_cards.gateway", label: "Gateway in the first LAN", flag: "gateway", isInLan: true },
    { path: "network_cards.mac", label: "MAC address in the first LAN", flag: "mac", hint: "random", isInLan: true },
  ],
  Protection: [
    { path: "ha", label: "HA: restart on another host after a loss", flag: "ha", kind: "switch" },
    {
      path: "replicas",
      label: "Replicas on other hosts",
      flag: "replicas",
      kind: "number",
      ifEmptied: ["--replicas", "0"],
    },
    { path: "rpo", label: "RPO: how far a replica may lag", flag: "rpo", hint: "30", scale: SECONDS },
    { path: "max_loss", label: "Maximum data loss", flag: "max-loss", hint: "5", scale: MINUTES, needs: "ha" },
    { path: "priority", label: "HA priority", flag: "priority", kind: "number", hint: "0", needs: "ha" },
    {
      path: "backup.target",
      label: "Back up to",
      flag: "backup",
      kind: "choice",
      choices: "targets",
      ifEmptied: ["--unset", "backup"],
    },
    { path: "backup.every", label: "Backup schedule", flag: "every", picker: scheduleField("daily"), needs: "backup" },
    { path: "backup.keep", label: "Backup retention", flag: "keep", picker: retentionField, needs: "backup" },
    {
      path: "backup.verify",
      label: "Verify backups",
      flag: "verify-every",
      picker: scheduleField(""),
      needs: "backup",
    },
    {
      path: "snapshots",
      label: "Snapshots",
      flag: "snapshots",
      picker: snapshotsField,
      ifEmptied: ["--unset", "snapshots"],
    },
    {
      path: "ignore_policies",
      label: "Ignore policies for",
      flag: "ignore-policy",
      kind: "words",
      words: [
        ["ha", "HA"],
        ["replicas", "replicas"],
        ["rpo", "RPO"],
        ["backup", "backups"],
        ["snapshots", "snapshots"],
      ],
      set: "replaces",
    },
  ],
  Placement: [
    {
      path: "placement.node",
      label: "Pin it to a host",
      flag: "host",
      kind: "choice",
      choices: "hosts",
      ifEmptied: ["--unset", "host"],
    },
    {
      path: "placement.require",
      label: "Labels that its host needs",
      flag: "require",
      kind: "pairs",
      hint: "none, or disk=ssd",
      set: "replaces",
    },
    { path: "placement.anti_affinity", label: "Group on different hosts", flag: "anti-affinity" },
    {
      path: "placement.strategy",
      label: "Prefer",
      flag: "strategy",
      kind: "choice",
      choices: [
        ["", "the emptiest host"],
        ["pack", "the fullest host"],
      ],
    },
    {
      path: "on_host_shutdown",
      label: "When its host shuts down",
      flag: "on-host-shutdown",
      kind: "choice",
      choices: [["", "shut down"], "suspend"],
    },
    {
      path: "start_delay",
      label: "Start delay after its host boots",
      flag: "start-delay",
      hint: "none",
      scale: SECONDS,
    },
    {
      path: "lazy",
      label: "Boot before the image has arrived",
      flag: "lazy",
      ...onOrOff("for large images"),
      set: "none",
    },
  ],
  Hardware: [
    {
      path: "firmware",
      label: "Firmware",
      flag: "firmware",
      kind: "choice",
      choices: [
        ["", "what the image needs"],
        ["bios", "BIOS"],
        ["uefi", "UEFI"],
      ],
    },
    { path: "hardware.secure_boot", label: "Secure Boot", flag: "secure-boot", ...onOrOff("off") },
    {
      path: "hardware.disk_bus",
      label: "Disk bus",
      flag: "disk-bus",
      kind: "choice",
      choices: [["", "virtio"], "scsi", "sata", "nvme"],
    },
    {
      path: "network_cards.model",
      label: "Network card",
      flag: "net-model",
      kind: "choice",
      choices: [["", "virtio"], "e1000e"],
    },
    { path: "hardware.cds.image", label: "CD drives", flag: "cd", kind: "words", rows: "cds", set: "replaces" },
    {
      path: "hardware.boot",
      label: "Boot first from",
      flag: "boot",
      kind: "choice",
      choices: [
        ["", "disk"],
        ["cd", "CD"],
      ],
    },
    { path: "hardware.devices", label: "Devices of its host", flag: "device", kind: "words", rows: "devices" },
    { path: "cpu", label: "CPU model", flag: "cpu", hint: "host (or cluster, EPYC-Rome, …)" },
    { path: "hardware.uuid", label: "UUID", flag: "uuid", hint: "random" },
    {
      path: "hardware.disk_bandwidth",
      label: "Disk bandwidth",
      flag: "disk-bandwidth",
      hint: "no limit",
      scale: BANDWIDTH,
    },
    { path: "hardware.disk_iops", label: "Disk IOPS", flag: "disk-iops", kind: "number", hint: "no limit" },
    { path: "hardware.balloon", label: "Return free memory", flag: "balloon", ...onOrOff("on") },
    { path: "hardware.tpm", label: "TPM 2.0", flag: "tpm", kind: "switch" },
    { path: "screen", label: "Screen and tablet", flag: "screen", kind: "switch" },
    { path: "hardware.local_time", label: "Clock in local time", flag: "local-time", kind: "switch" },
    { path: "hardware.hyperv", label: "Hyper-V enlightenments", flag: "hyperv", kind: "switch" },
    { path: "hardware.huge_pages", label: "Huge pages", flag: "huge-pages", kind: "switch" },
    { path: "hardware.watchdog", label: "Watchdog: restart it when it hangs", flag: "watchdog", kind: "switch" },
    { path: "hardware.nested", label: "Nested virtualisation", flag: "nested", ...onOrOff("off") },
  ],
};

export const PROPERTIES = Object.values(SECTIONS).flat();

const isLan = (/** @type {Api["CardDefinition"]} */ { network }) => !["private", "user"].includes(network ?? "private");

/**
 * Returns the object that has a property, and the key of that. Adds what is missing on the way.
 * @type {(definition: Definition, property: Property) => [Record<string, any>, string]}
 */
function placeOf(definition, { path, isInLan }) {
  const [first, second, third] = path.split(".");
  const cards = (definition.network_cards ??= [{}]);
  if (first === "network_cards") return [cards.find((card) => isLan(card) === Boolean(isInLan)) ?? {}, second];
  if (first === "disks") return [((definition.disks ??= [])[0] ??= { size: "" }), second];
  /** @type {Record<string, any>} */
  const all = definition;
  if (first === "container" && third) return [((all[first] ??= {})[second] ??= {}), third];
  return second ? [(all[first] ??= {}), second] : [all, first];
}

/** Text of a list that replaces the image's with nothing. An empty field leaves the image's. */
const NO_TEXTS = "[]";

/** Returns one line for each text. A text that a plain line would change stands in JSON's quotes. @param {string[]} texts */
const toLines = (texts) =>
  texts.map((text) => (/^(\s*$|"|\[\]$)|[\r\n]/.test(text) ? JSON.stringify(text) : text)).join("\n");

/** Returns the texts in the lines of a field, with all their blanks. @type {(lines: string) => string[]} */
function fromLines(lines) {
  /** @param {string} line */
  function text(line) {
    try {
      return line.startsWith('"') ? JSON.parse(line) : line;
    } catch {
      // The quote is a part of the text.
      return line;
    }
  }
  if (lines.trim() === NO_TEXTS) return [];
  return lines
    .split(/\r?\n/)
    .filter((line) => line.trim())
    .map(text);
}

/** Returns a share in the form of `--share`. @type {(folder: string, share: Api["NetworkShare"]) => string} */
const shareLine = (folder, { source, options }) => `${folder}=${source}${options ? `,${options}` : ""}`;

/** @type {(line: string) => [string, Api["NetworkShare"]]} */
function parseShare(line) {
  const [folder, rest = ""] = line.trim().split(/=(.*)/s, 2);
  const [source, options] = rest.split(/,(.*)/s, 2);
  return [folder, { source, options }];
}

/** Returns a domain with the name of its public host, in place of the number. @param {string} domain */
const withHostName = (domain) => domain.replace(/(?<=@)\d+$/, (id) => hostWord(id) ?? id);

/** Returns a domain with the number of its public host, because the API knows no names. @param {string} domain */
function withHostNumber(domain) {
  const [target, word] = domain.split("@");
  const host = nodes().find(({ id }) => hostWord(id)?.toLowerCase() === word?.toLowerCase());
  return host ? `${target}@${host.id}` : domain;
}

/** Returns the text of each property's field. @param {Definition} original */
export function valuesOf(original) {
  const definition = structuredClone(original);
  /** @param {Property} property */
  function text(property) {
    const [owner, key] = placeOf(definition, property);
    const value = owner[key];
    if (property.flag === "lans")
      return definition.network_cards
        ?.filter(isLan)
        .map((card) => card.network)
        .join(" ");
    if (property.flag === "cd") return definition.hardware?.cds?.map((drive) => drive.image ?? "none").join(" ");
    if (property.flag === "domain") return value?.map(withHostName).join(" ");
    if (property.kind === "switch") return (value ?? property.isOn) ? "on" : "";
    if (property.kind === "texts") return value && (toLines(value) || NO_TEXTS);
    if (property.flag === "share")
      return toLines(
        Object.entries(definition.container?.shares ?? {}).map(([folder, share]) => shareLine(folder, share)),
      );
    const pairs = () => Object.entries(value ?? {}).map((pair) => pair.join("="));
    if (property.kind === "variables") return toLines(pairs());
    if (property.kind === "pairs")
      return pairs()
        .map((pair) => (/[\s"]/.test(pair) ? JSON.stringify(pair) : pair))
        .join(" ");
    return Array.isArray(value) ? value.join(property.kind === "lines" ? "\n" : " ") : value;
  }
  return Object.fromEntries(PROPERTIES.map((property) => [property.flag, String(text(property) ?? "")]));
}

/** Splits the text of a list. A word with blanks stands in double quotes. @type {(property: Property, text: string) => string[]} */
export function itemsOf({ kind }, text) {
  if (kind === "texts" || kind === "variables") return fromLines(text);
  if (kind === "lines")
    return text
      .split("\n")
      .map((line) => line.trim())
      .filter(Boolean);
  const unquoted = (/** @type {string} */ word) =>
    /^".*"$/.test(word) ? word.slice(1, -1).replaceAll(/\\(.)/g, "$1") : word;
  return (text.match(/"(?:\\.|[^"\\])*"|\S+/g) ?? []).map(unquoted);
}

/** Adds the mounted volumes to those of a VM. The node names a mount without its project. @param {Definition} definition */
function attachMounted(definition) {
  const base = (/** @type {string} */ name) => name.split(".")[0];
  const volumes = (definition.volumes ??= []);
  for (const name of Object.keys(definition.container?.mounts ?? {})) {
    if (volumes.every((volume) => base(volume) !== base(name))) volumes.push(name);
  }
}

/** Returns a definition in which the properties have the values of their fields. @type {(original: Definition, properties: Property[], values: Values) => Definition} */
export function withValues(original, properties, values) {
  const definition = structuredClone(original);
  for (const property of properties) {
    const [text, [owner, key]] = [values[property.flag] ?? "", placeOf(definition, property)];
    const [items, cards] = [itemsOf(property, text), definition.network_cards ?? []];
    if (property.flag === "lans") {
      // An installer configures the first card. A guest that has booted names its cards by their order.
      const model = cards.find((card) => !isLan(card))?.model;
      const added = items
        .filter((name) => !cards.some((card) => card.network === name))
        .map((network) => ({ network, model }));
      const kept = cards.filter((card) => !isLan(card) || items.includes(card.network ?? ""));
      definition.network_cards = original.network_cards ? [...kept, ...added] : [...added, ...kept];
    } else if (property.flag === "net-model") cards.forEach((card) => (card.model = text || undefined));
    else if (property.flag === "cd") owner[key] = items.map((image) => (image === "none" ? {} : { image }));
    else if (property.kind === "switch") owner[key] = Boolean(text);
    else if (!text.trim()) delete owner[key];
    else if (property.flag === "domain") owner[key] = items.map(withHostNumber);
    else if (property.flag === "share") owner[key] = Object.fromEntries(items.map(parseShare));
    else if (property.kind === "pairs" || property.kind === "variables")
      owner[key] = Object.fromEntries(items.map((pair) => pair.split(/=(.*)/s, 2).concat("")));
    else if (["words", "lines", "texts"].includes(property.kind ?? "")) owner[key] = items;
    else if (property.kind === "number" || property.choices === "hosts") owner[key] = Number(text);
    else if (property.isBoolean) owner[key] = text === "true";
    else owner[key] = property.kind === "area" ? text : text.trim();
  }
  if (properties.some(({ flag }) => flag === "mounts")) attachMounted(definition);
  if (!Object.keys(definition.container?.health_check ?? {}).length) delete definition.container?.health_check;
  if (!Object.keys(definition.container ?? {}).length) delete definition.container;
  if (!definition.backup?.target) delete definition.backup;
  if (!definition.disks?.[0]?.size) delete definition.disks;
  return definition;
}
