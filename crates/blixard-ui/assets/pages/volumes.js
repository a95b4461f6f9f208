// Volumes: disks that outlive their VMs.

import { button, checkbox, choice, command, confirmButton, openForm, restoreFromTrash } from "../actions.js";
import { ALL_PROJECTS, request } from "../api.js";
import { h } from "../dom.js";
import { mebibytes } from "../format.js";
import { runOperation } from "../operations.js";
import { hostName, projectOf, resource, vms } from "../state.js";
import { natural, table } from "../table.js";
import { plainSentence } from "../text.js";
import { failoverText } from "../vm/actions.js";
import { attachVolume } from "../vm/work.js";
import { badge, card, header, hint, joined, loaded, nodeLink, nothingYet, trashLink, vmLink } from "../widgets.js";

/** @typedef {Api["VolumeView"]} Volume */

// The forms have large pickers, so they are loaded at their first use.
const forms = () => import("../setup/volume-forms.js");

/** @param {string} [vm] VM that gets the new volume. */
export const openVolumeForm = async (vm) => (await forms()).openCreateForm(vm);

/** Describes the pool of a disk, and the copies that have yet to move there. @param {Api["DiskPoolView"]} [pool] */
export function poolText({ name = "default", moves = [], problem } = {}) {
  const moving = moves.map(
    ({ node, percent, failure }) =>
      `${hostName(node)}: ${failure ? plainSentence(failure) : percent == null ? "waits" : `${percent} % moved`}`,
  );
  return [`pool ${name}`, problem && plainSentence(problem), ...moving].filter(Boolean).join(" · ");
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
      run: () => attachVolume(volume, vm),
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
    button("Change", async () => (await forms()).openChangeForm(view), { subject: volume, project }),
    button("Move", async () => (await forms()).openMoveForm(view), { subject: volume, project }),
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
          done: [`Volume ${volume} is deleted.`, view.node != null && [" It is in the ", trashLink(), "."]],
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
    key: (/** @type {Volume} */ volume) => volume.id,
    empty,
    hasFilter,
    order: "Name",
    columns: [
      ["Name", (volume) => volume.name, (volume) => h("span.name", volume.name)],
      ["State", (volume) => volume.state, (volume) => badge(volume.state)],
      ["Size", (volume) => volume.size_mib, (volume) => mebibytes(volume.size_mib)],
      ["VM", (volume) => volume.vm, (volume) => volume.vm && vmLink(volume.vm)],
      ["Host", (volume) => volume.node, (volume) => [nodeLink(volume.node), hint(poolText(volume.pool))]],
      [
        "Replicas",
        (volume) => volume.copies.length,
        (volume) => joined(volume.copies.map(({ node, state }) => [nodeLink(node), " ", badge(state)])),
      ],
      ["Actions", null, buttons],
    ],
  });

/** @param {boolean} isMain */
export const volumeButton = (isMain) =>
  button("Create volume", () => openVolumeForm(), { project: ALL_PROJECTS, kind: isMain && "primary", picture: "add" });

/** @type {Page} */
export function volumesPage(signal) {
  const volumes = resource(() => request("GET /v1/volumes"), signal, { on: /^state$/ });
  const list = volumeTable(
    () =>
      nothingYet("volume", "No volumes yet. A volume is a disk for data, which outlives its VM.", volumeButton(false)),
    true,
  );
  return () => [header("Volumes", command("volume", "list"), volumeButton(true)), card(null, loaded(volumes, list))];
}
