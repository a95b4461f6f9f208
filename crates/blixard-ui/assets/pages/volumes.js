// Volumes: disks that outlive their VMs.

import {
  button,
  checkbox,
  choice,
  command,
  confirmButton,
  field,
  flag,
  openForm,
  restoreFromTrash,
} from "../actions.js";
import { ALL_PROJECTS, request } from "../api.js";
import { h } from "../dom.js";
import { mebibytes, withUnit } from "../format.js";
import { runOperation } from "../operations.js";
import { NAME, imageNameIn, inProject, loadOwnProjects, projectChoice } from "../projects.js";
import { hostName, projectOf, resource, vms } from "../state.js";
import { natural, table } from "../table.js";
import { failoverText } from "../vm/actions.js";
import { redefine } from "../vm/work.js";
import { badge, card, header, hint, joined, loaded, nodeLink, nothingYet, vmLink } from "../widgets.js";

/** @typedef {Api["VolumeView"]} Volume */

const REPLICAS = { type: "number", min: 0, placeholder: "0" };

/** Describes the pool of a disk, and the copies that have yet to move there. @param {Api["DiskPoolView"]} [pool] */
export function poolText({ name = "default", moves = [], problem } = {}) {
  const moving = moves.map(
    ({ node, percent, failure }) =>
      `${hostName(node)}: ${failure ?? (percent == null ? "waits" : `${percent} % moved`)}`,
  );
  return [`pool ${name}`, problem, ...moving].filter(Boolean).join(" · ");
}

/** @type {(volume: string, vm: string) => Promise<unknown>} */
const attach = (volume, vm) =>
  redefine(vm, (definition) => (definition.volumes = [...(definition.volumes ?? []), volume]));

/** @param {string} [vm] VM that gets the new volume. */
export async function openVolumeForm(vm) {
  const listed = await request("GET /v1/images");
  const images = listed.flatMap(({ name, manifest }) => ("disk" in manifest ? [name] : []));
  const projects = vm ? [] : await loadOwnProjects();
  openForm({
    title: vm ? `Add a volume to ${vm}` : "Create a volume",
    fields: [
      field("Name", "volume", { required: true, ...NAME }),
      projectChoice(projects),
      field("Size", "size", { required: true, placeholder: "100G" }),
      field("Replicas on other hosts", "replicas", REPLICAS),
      field("Pool", "pool", { placeholder: "default" }),
      choice("Content", "image", [["", "empty"], ...images]),
    ],
    submit: "Create",
    plan({ volume: name, project, size: typed, replicas, pool, image }) {
      const volume = inProject(name, vm ? projectOf(vm) : project);
      const size = withUnit(typed);
      const body = {
        size,
        replicas: Number(replicas),
        pool: pool || undefined,
        only_new: true,
      };
      /** @param {boolean} isDryRun */
      async function put(isDryRun) {
        const content = image ? await imageNameIn(projectOf(volume), image, listed) : undefined;
        await request("PUT /v1/volumes/{volume}", { volume }, { ...body, image: content, dry_run: isDryRun });
      }
      const line = command(
        "volume",
        "create",
        volume || "NAME",
        flag("--size", size),
        flag("--replicas", replicas),
        flag("--pool", pool),
        flag("--image", image),
      );
      return {
        command: vm ? `${line} && ${command("volume", "attach", volume || "NAME", vm)}` : line,
        check: () => put(true).then(() => null),
        run: () => put(false).then(() => vm && attach(volume, vm)),
        done: `Volume ${volume} is created.`,
      };
    },
  });
}

/** @param {Volume} view */
function openChangeForm({ name: volume, size_mib, replicas }) {
  openForm({
    title: `Change ${volume}`,
    text: "A volume only grows. Its guest has to grow the file system.",
    fields: [
      field("Size", "size", { required: true, value: size_mib % 1024 ? `${size_mib}M` : `${size_mib / 1024}G` }),
      field("Replicas on other hosts", "replicas", { ...REPLICAS, value: replicas }),
    ],
    submit: "Save",
    plan: ({ size, replicas }) => ({
      command: command("volume", "set", volume, "--size", withUnit(size), "--replicas", Number(replicas)),
      run: () => request("PUT /v1/volumes/{volume}", { volume }, { size: withUnit(size), replicas: Number(replicas) }),
      done: `Volume ${volume} is changed.`,
    }),
  });
}

/** @param {Volume} view */
async function openMoveForm({ name: volume, node, pool: present }) {
  const pools = (await request("GET /v1/pools")).filter((it) => node == null || it.node === node);
  openForm({
    title: `Move ${volume} to another pool`,
    text: "Its guest keeps running. Its replicas follow.",
    fields: choice("Pool", "pool", [...new Set(pools.map(({ name }) => name))], present?.name),
    submit: "Move",
    plan: ({ pool }) => ({
      command: command("volume", "move", volume, "--pool", pool),
      run: () => request("PUT /v1/volumes/{volume}", { volume }, { pool }),
      done: `Volume ${volume} moves to pool ${pool}.`,
    }),
  });
}

/** @param {Volume} view */
function openAttachForm({ name: volume }) {
  openForm({
    title: `Attach ${volume}`,
    text: "A volume of another host is moved first.",
    fields: choice(
      "VM",
      "vm",
      vms()
        .map(({ name }) => name)
        .filter((name) => projectOf(name) === projectOf(volume))
        .sort(natural),
    ),
    submit: "Attach",
    plan: ({ vm }) => ({
      command: command("volume", "attach", volume, vm),
      run: () => attach(volume, vm),
      done: `VM ${vm} gets volume ${volume}.`,
    }),
  });
}

/** @type {(view: Volume, vm: string) => void} */
function openDetachForm({ name: volume }, name) {
  openForm({
    title: `Detach ${volume} from ${name}?`,
    text: "Its data stays.",
    fields: checkbox("Even if the guest has it mounted, and loses what it has not written", "force"),
    submit: "Detach",
    plan: ({ force }) => ({
      command: command("volume", "detach", volume, force && "--force"),
      run: (say) => runOperation({ detach: { volume, force: Boolean(force) } }, say),
      done: `Volume ${volume} is detached.`,
    }),
  });
}

/** @param {Volume} view */
function buttons(view) {
  const { name: volume, vm } = view;
  const project = projectOf(volume);
  return [
    vm
      ? button("Detach", () => openDetachForm(view, vm), { subject: volume, project })
      : button("Attach", () => openAttachForm(view), { subject: volume, project }),
    button("Change", () => openChangeForm(view), { subject: volume, project }),
    button("Move", () => openMoveForm(view), { subject: volume, project }),
    !vm &&
      view.copies.length > 0 &&
      confirmButton("Fail over", volume, "Its newest replica takes its place.", {
        command: command("volume", "failover", volume),
        check: async () => failoverText(await request("POST /v1/volumes/{volume}/failover", { volume }, {})),
        run: () => request("POST /v1/volumes/{volume}/failover", { volume }, { is_confirmed: true }),
        project,
      }),
    !vm &&
      confirmButton(
        "Delete",
        volume,
        `This deletes ${mebibytes(view.size_mib)}, and its replicas. The trash keeps it for a limited time.`,
        {
          command: command("volume", "delete", volume),
          run: () => request("DELETE /v1/volumes/{volume}", { volume }),
          done: `Volume ${volume} is deleted.`,
          project,
          undo: view.node == null ? undefined : restoreFromTrash(view.id, volume),
        },
      ),
  ];
}

/** @type {(empty: () => Content, hasFilter: boolean) => (volumes: Volume[]) => Content} */
export const volumeTable = (empty, hasFilter) =>
  table({
    name: "volumes",
    key: (/** @type {Volume} */ it) => it.id,
    empty,
    hasFilter,
    order: "Name",
    columns: [
      ["Name", (it) => it.name, (it) => h("span.name", it.name)],
      ["State", (it) => it.state, (it) => badge(it.state)],
      ["Size", (it) => it.size_mib, (it) => mebibytes(it.size_mib)],
      ["VM", (it) => it.vm, (it) => it.vm && vmLink(it.vm)],
      ["Host", (it) => it.node, (it) => [nodeLink(it.node), hint(poolText(it.pool))]],
      [
        "Replicas",
        (it) => it.copies.length,
        (it) => joined(it.copies.map(({ node, state }) => [nodeLink(node), " ", badge(state)])),
      ],
      ["Actions", null, buttons],
    ],
  });

/** @type {Page} */
export function volumesPage(signal) {
  const volumes = resource(() => request("GET /v1/volumes"), signal, { on: /^state$/ });
  const create = (/** @type {boolean} */ isMain) =>
    button("Create volume", () => openVolumeForm(), {
      project: ALL_PROJECTS,
      kind: isMain && "primary",
      picture: "add",
    });
  const list = volumeTable(
    () => nothingYet("volume", "No volumes yet. A volume is a disk for data, which outlives its VM.", create(false)),
    true,
  );
  return () => [header("Volumes", command("volume", "list"), create(true)), card(null, loaded(volumes, list))];
}
