// The tabs of a VM with its disk, volumes, CDs, replicas, snapshots and backups.

import { actionButton, button, choice, command, confirmButton, field, openForm } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { MIB, bytes, duration, mebibytes, time } from "../format.js";
import { announce, runOperation } from "../operations.js";
import { backUpButton, backupList, loadBackups } from "../pages/backups.js";
import { openVolumeForm, volumeTable } from "../pages/volumes.js";
import { projectOf, resource, usageOfVms } from "../state.js";
import { table } from "../table.js";
import { messageOf, told } from "../text.js";
import { badge, facts, hint, load, loaded, moment, nodeLink, nothingYet, progress, toolCard } from "../widgets.js";
import { openCloneForm } from "./actions.js";
import { attachButton, attachmentsCard } from "./attachments.js";
import { editButton } from "./details.js";
import { adjust, redefine } from "./work.js";

const REPLICAS_EVERY_MS = 3000;
const CONSISTENCY = {
  stopped: "stopped",
  frozen: "file systems frozen",
  crash: "running, as after a power loss",
  unknown: "unknown",
};

/** Returns the images in the drives. A VM that was created from a CD has a drive for that. @type {(vm: Vm, definition: Definition) => Api["CdDrive"][]} */
export const drivesOf = (vm, { hardware, image }) =>
  hardware?.cds?.length ? hardware.cds : vm.options?.boot_mode.cdrom ? [{ image }] : [];

/** @type {(vm: Vm, index: number, image?: string) => Action} */
function changeCd(vm, index, image) {
  async function run() {
    const defined = await redefine(vm.name, (definition) => {
      const cds = [...drivesOf(vm, definition)];
      cds[index] = { image };
      definition.hardware = { ...definition.hardware, cds };
    });
    if (defined.differences.some(({ applies }) => applies !== "now")) return;
    const { failure } = await adjust(defined.vm);
    if (failure) throw new Error(`the guest does not have it yet: ${messageOf(failure)}`);
  }
  const line = command("vm", "cd", image ? "insert" : "eject", vm.name, image, "--drive", index + 1);
  return { command: line, run, done: `CD drive ${index + 1} of ${vm.name} ${image ? `has ${image}` : "is empty"}.` };
}

/** @type {(vm: Vm, index: number, isNew: boolean) => Promise<void>} */
async function openCdForm(vm, index, isNew) {
  const own = await request("GET /v1/images", undefined, undefined, projectOf(vm.name));
  const images = own.filter(({ kind }) => kind === "disk").map(({ name }) => name);
  const text = ["The page Images adds an ISO.", isNew && " The guest gets a new drive at its next start."];
  openForm({
    title: "Insert a CD",
    text,
    fields: choice("Image", "image", images),
    submit: "Insert",
    plan: ({ image }) => changeCd(vm, index, image),
  });
}

/** @type {(copy: Api["ReplicaView"]) => Content} */
function replicaState({ state, sync, delay }) {
  if (!sync || state === "copying") return [badge(state), delay && hint(told(delay))];
  if (sync.state === "catching_up") return badge("catching up");
  if (sync.state !== "in_sync") return [badge("degraded"), sync.reason && hint(told(sync.reason))];
  return [badge("whole"), sync.wait_us != null && hint(`Flushes wait ${(sync.wait_us / 1000).toFixed(1)} ms.`)];
}

/** @type {Tab} */
export function disksTab(signal, name) {
  const read = resource(() => request("GET /v1/definitions/{name}", { name, stale: true }), signal, { on: /^state$/ });
  const afterMs = (/** @type {unknown[]} */ all) => all.length > 0 && REPLICAS_EVERY_MS;
  const replicas = resource(() => request("GET /v1/vms/{name}/replicas", { name }), signal, { on: /^state$/, afterMs });
  const usage = usageOfVms(signal);
  const volumes = volumeTable(() => "It has no volumes. A volume is a further disk, which outlives its VM.", false);
  const attachments = attachmentsCard(signal, name);
  const copies = table({
    name: "replicas",
    key: (/** @type {Api["ReplicaView"]} */ copy) => copy.node,
    empty: () => "It has no replicas. With one, it outlives its host.",
    columns: [
      ["Host", (copy) => copy.node, (copy) => nodeLink(copy.node)],
      ["State", (copy) => copy.state, replicaState],
      ["Age", (copy) => copy.age_ms, (copy) => (copy.age_ms == null ? null : duration(copy.age_ms))],
      [
        "Lacks",
        (copy) => copy.bytes_at_risk,
        (copy) =>
          copy.state === "copying"
            ? progress("copying", copy.bytes_done, copy.bytes_total)
            : copy.bytes_at_risk == null
              ? null
              : bytes(copy.bytes_at_risk),
      ],
    ],
  });
  return (vm) => {
    const drives = read.value ? drivesOf(vm, read.value.definition) : [];
    const drive = (/** @type {Api["CdDrive"]} */ { image }, /** @type {number} */ index) => {
      const subject = `drive ${index + 1}`;
      const buttons = [
        button("Insert", () => openCdForm(vm, index, false), { subject }),
        image && actionButton("Eject", subject, changeCd(vm, index)),
      ];
      return [`Drive ${index + 1}`, h("div.toolbar", image ?? "empty", h("div.buttons", buttons))];
    };
    const taken = usage.value?.get(vm.id)?.disk_bytes;
    const size = [mebibytes(vm.disk_mib), taken != null && `, takes ${bytes(taken)}`];
    const disk = facts({
      Size: load(taken, 0, vm.disk_mib * MIB, size),
      "Made from": vm.options?.boot_mode.cdrom ? "nothing: it began empty" : `image ${vm.image}`,
      Host: nodeLink(vm.node),
      Bus: read.value && (read.value.definition.hardware?.disk_bus ?? "virtio"),
    });
    return [
      toolCard(
        "Disk",
        editButton(name, "Size", "Grow"),
        vm.disk_mib > 0 ? disk : h("p.empty", "It has no disk of its own."),
      ),
      toolCard(
        "Volumes",
        button("Add volume", () => openVolumeForm(name), { picture: "add" }),
        volumes(vm.options?.volumes ?? []),
      ),
      attachments(),
      toolCard(
        "CDs",
        button("Add drive", () => openCdForm(vm, drives.length, true), { picture: "add" }),
        drives.length ? facts(Object.fromEntries(drives.map(drive))) : h("p.empty", "It has no CD drives."),
      ),
      toolCard("Replicas", editButton(name, "Protection"), loaded(replicas, copies)),
    ];
  };
}

/** @param {string} name */
function openSnapshotForm(name) {
  openForm({
    title: `Take a snapshot of ${name}`,
    text: "It saves the disks on the VM's host, without the memory. A running guest continues.",
    fields: field("Name", "snapshot", { required: true, value: time(Date.now()).replaceAll(/\D/g, "-") }),
    submit: "Take snapshot",
    plan({ snapshot }) {
      const line = command("vm", "snapshot", "create", name, snapshot);
      async function run() {
        const job = await request("PUT /v1/vms/{name}/snapshots/{snapshot}", { name, snapshot });
        announce(job.job, `VM ${name} has the snapshot ${snapshot}.`, line);
      }
      return { command: line, run, done: "The snapshot has begun. The page Operations shows its progress." };
    },
  });
}

/** @param {string} name */
export const snapshotButton = (name) =>
  button("Take snapshot", () => openSnapshotForm(name), {
    subject: `of ${name}`,
    project: projectOf(name),
    picture: "snapshot",
    kind: "primary",
  });

/** @type {(vm: Vm, snapshot: Api["Snapshot"]) => Content} */
export function snapshotButtons(vm, { name: snapshot, point }) {
  const { name } = vm;
  const restart = vm.desired.power === "on";
  const loss = `The VM loses all that it has written since ${time(point.created_at)}.`;
  return [
    confirmButton(
      "Restore",
      snapshot,
      [loss, restart && " Its guest is shut down first, and boots again afterwards."],
      {
        command: command("vm", "snapshot", "restore", name, snapshot, restart && "--restart"),
        run: (say) => runOperation({ restore_snapshot: { vm: name, snapshot, restart } }, say),
        done: `VM ${name} has the disks of snapshot ${snapshot}.`,
      },
    ),
    attachButton(name, snapshot, { snapshot: { vm: name, name: snapshot } }, [`${name}@${snapshot}`]),
    button("Clone", () => openCloneForm(name, snapshot), { subject: snapshot }),
    confirmButton("Delete", snapshot, "The VM and its other snapshots stay as they are. It cannot be undone.", {
      command: command("vm", "snapshot", "delete", name, snapshot),
      run: () => request("DELETE /v1/vms/{name}/snapshots/{snapshot}", { name, snapshot }),
      done: `Snapshot ${snapshot} is deleted.`,
    }),
  ];
}

/** @type {Tab} */
export function snapshotsTab(signal, name) {
  const points = resource(() => request("GET /v1/vms/{name}/points", { name }), signal, { on: /^state$/ });
  /** @type {Vm} */
  let shown;
  const list = table({
    name: "snapshots",
    key: (/** @type {Api["Snapshot"]} */ snapshot) => snapshot.point.id,
    empty: () => nothingYet("snapshot", "No snapshots yet. Take one before a risky change."),
    columns: [
      ["Name", (snapshot) => snapshot.name, (snapshot) => h("span.name", snapshot.name)],
      ["Taken", (snapshot) => snapshot.point.created_at, (snapshot) => moment(snapshot.point.created_at)],
      ["Guest", (snapshot) => CONSISTENCY[snapshot.point.consistency]],
      ["Added", (snapshot) => snapshot.point.added_bytes, (snapshot) => bytes(snapshot.point.added_bytes)],
      ["Expires by", (snapshot) => snapshot.schedule ?? "–"],
      ["Actions", null, (snapshot) => snapshotButtons(shown, snapshot)],
    ],
  });
  return (vm) => {
    shown = vm;
    return toolCard(
      "Snapshots",
      [editButton(name, "Protection", "Schedule"), snapshotButton(name)],
      loaded(points, ({ snapshots }) => list(snapshots.toReversed())),
    );
  };
}

/** @type {Tab} */
export function backupsTab(signal, name) {
  const backups = resource(() => loadBackups(name), signal, { on: /backup/ });
  const list = backupList(false);
  return () =>
    toolCard("Backups", [editButton(name, "Protection", "Schedule"), backUpButton(name)], loaded(backups, list));
}
