// The trash: deleted VMs and volumes, replaced disks and dropped replicas that the hosts still have.

import {
  button,
  checkbox,
  command,
  confirmButton,
  field,
  flag,
  openForm,
  openWaitingDialog,
  restoreDeleted,
} from "../actions.js";
import { ALL_PROJECTS, failureOf, request } from "../api.js";
import { h } from "../dom.js";
import { bytes, count, duration, sum, time } from "../format.js";
import { NAME, inProject } from "../projects.js";
import { hostName, projectOf, resource } from "../state.js";
import { table } from "../table.js";
import { messageOf, plainSentence, told, withRemarks } from "../text.js";
import { card, header, hint, loaded, moment, nodeLink, nothingYet } from "../widgets.js";

/** @typedef {Api["TrashEntry"]} Entry */

/** A host moves files to its trash after the state has changed, and no event tells of that. */
const RELOAD_MS = 3000;

/** @type {Record<Api["TrashReason"], string>} */
const REASONS = {
  deleted: "deleted",
  replaced: "replaced by a restore or an update",
  dropped: "a copy that is no longer needed",
  forgotten: "unknown to the cluster",
  unknown: "unknown",
};

/** @param {Entry} entry */
const nameOf = ({ disks: [first], id }) => first?.name ?? id;
/** @param {Entry} entry */
const projectOfEntry = (entry) => projectOf(nameOf(entry));

/** @param {Entry} entry */
const diskIdOf = ({ disks: [first], id }) => first?.id ?? id;

/** Returns a warning for a replica whose original is in the trash too. @type {(entry: Entry, all: Entry[]) => string | false} */
const replicaWarning = (entry, all) =>
  entry.reason === "dropped" &&
  all.some((other) => other.reason === "deleted" && diskIdOf(other) === diskIdOf(entry)) &&
  "This copy may lack the last writes and snapshots. The trash also has the original.";

/** @param {Entry} entry */
function kindOf({ disks: [first, ...others] }) {
  const kind = first?.is_volume ? "volume" : first?.name ? "VM" : "disk";
  return others.length ? `${kind}, with ${others.map(({ name, id }) => name ?? id).join(", ")}` : kind;
}

/** Describes what a restore would do. @param {Api["RestoredView"]} plan */
function restoreText({ disk, node, content_at, replaces, silent_node, notes = [] }) {
  const content = `its content of ${time(content_at)}, on ${hostName(node)}.`;
  const kind = disk.is_volume ? "Volume" : "VM";
  const snapshots = !disk.is_volume && " Snapshots in the entry that the VM no longer has may be deleted.";
  return [
    replaces
      ? h("p.banner.warn", `${kind} ${disk.name} exists. Its present disks are replaced with ${content}`, snapshots)
      : h("p.banner.good", `${kind} ${disk.name} comes back with ${content}`),
    silent_node != null &&
      !disk.is_volume &&
      h("p.banner.warn", `If ${hostName(silent_node)} is still on, ${disk.name} may run twice.`),
    notes.map((note) => h("p.banner.warn", told(note))),
  ];
}

/** @type {(entry: Entry, all: Entry[]) => Promise<void>} */
async function openRestoreForm(entry, all) {
  const oldName = nameOf(entry);
  const title = `Restore ${oldName}`;
  /** @type {(name: string | null, isConfirmed: boolean) => Promise<Api["RestoredView"]>} */
  const restore = (name, is_confirmed) =>
    request("POST /v1/trash/restore", {}, { entry: entry.id, name, is_confirmed });

  // The form depends on the plan, which takes seconds while a host is silent. The form's check shows a refusal.
  const waiting = openWaitingDialog(title, "Asking the hosts…");
  const shown = await restore(null, false).catch(() => undefined);
  if (!waiting.open) return;
  waiting.close();

  const silentHost = shown?.silent_node != null && !shown.disk.is_volume && hostName(shown.silent_node);
  const warning = replicaWarning(entry, all);
  const offBox =
    silentHost && h("div.wide.banner.warn", checkbox(`I have made sure that ${silentHost} is off.`, "off"));
  const nameField = field("Under another name", "name", { placeholder: `no, as ${oldName}`, ...NAME });
  openForm({
    title,
    manual: "trash.md",
    text: !entry.disks[0]?.is_volume && "A restored VM stays off until you start it.",
    fields: shown?.replaces ? offBox : [nameField, offBox],
    submit: shown?.replaces ? "Replace" : "Restore",
    isDestructive: Boolean(shown?.replaces),
    plan(values) {
      const name = inProject(values.name, projectOfEntry(entry)) || null;
      async function run() {
        if (silentHost && !values.off) throw new Error(`make sure that ${silentHost} is off, and confirm that`);
        const { replaces, silent_node, disk } = await restore(name, false);
        if ((replaces && !shown?.replaces) || (silent_node != null && !disk.is_volume && !silentHost)) {
          throw new Error("the cluster has changed, so this needs a confirmation: open this form again");
        }
        await restore(name, true);
      }
      return {
        command: command("trash", "restore", entry.id, flag("--name", name)),
        notes: [warning && h("p.banner.warn", warning), shown?.replaces && restoreText(shown)],
        check: shown?.replaces ? undefined : async () => restoreText(await restore(name, false)),
        run,
        done: `${name ?? oldName} is back from the trash.`,
      };
    },
  });
}

/** Sends a request for each entry. One failure does not stop the others. @type {(entries: Entry[], send: (entry: Entry) => Promise<unknown>) => Promise<void>} */
async function forEachEntry(entries, send) {
  const failures = [];
  for (const entry of entries) {
    try {
      await send(entry);
    } catch (error) {
      failures.push(`${nameOf(entry)}: ${messageOf(failureOf(error))}`);
    }
  }
  if (failures.length) throw new Error(`${failures.length} of ${entries.length} failed. ${failures.join("; ")}`);
}

/** Describes the loss of entries. @param {Entry[]} entries */
function lossText(entries) {
  const lastCopies = entries.filter(({ expires_at }) => expires_at == null).map(nameOf);
  return [
    `This erases ${bytes(sum(entries, (entry) => entry.bytes))}. It cannot be undone.`,
    lastCopies.length > 0 && h("strong", ` No other copy may have the content of ${lastCopies.join(", ")}.`),
  ];
}

/** @type {(entries: Entry[], subject: string) => Content} */
const deleteButton = (entries, subject) =>
  confirmButton("Delete for good", subject, lossText(entries), {
    command: command(["trash", "delete", entries.map(({ id }) => id)]),
    run: () =>
      forEachEntry(entries, ({ id }) => request("POST /v1/trash/empty", {}, { entry: id, is_confirmed: true })),
    done: `The trash no longer has ${subject}.`,
    project: projectOfEntry(entries[0]),
  });

/** @param {Entry[]} entries */
function bulkButtons(entries) {
  const subject = count(entries.length, "item");
  // A VM with a replica has several entries. Given the id of its disk, the node chooses the best one.
  const distinct = [...new Map(entries.map((entry) => [diskIdOf(entry), entry])).values()];
  // A VM gets only those of its volumes back that exist by then.
  const ordered = distinct.toSorted((a, b) => Number(b.disks[0]?.is_volume) - Number(a.disks[0]?.is_volume));
  const done = `Restored ${count(distinct.length, "item")}.`;
  /** @type {string[]} */
  const notes = [];
  /** @param {Entry} entry */
  async function restoreOne(entry) {
    const restored = await restoreDeleted(diskIdOf(entry));
    notes.push(
      ...(restored.notes ?? []).map((note) => `${nameOf(entry)}: ${plainSentence(note).replace(/\.?$/, ".")}`),
    );
  }
  async function run() {
    try {
      await forEachEntry(ordered, restoreOne);
    } catch (error) {
      throw withRemarks(error, notes);
    }
  }
  const restore = {
    command: ordered.map((entry) => command("trash", "restore", diskIdOf(entry))).join("\n"),
    run,
    done,
    warning: () => notes.length > 0 && [done, ...notes].join(" "),
    project: projectOfEntry(entries[0]),
  };
  const text = `${distinct.map(nameOf).join(", ")}. Each comes back from its best entry. Restored VMs stay off until you start them.`;
  return [confirmButton("Restore", subject, text, restore, true), deleteButton(entries, subject)];
}

/** @param {Entry[]} entries */
const emptyButton = (entries) =>
  confirmButton("Empty trash", "for good", lossText(entries), {
    command: command("trash", "empty"),
    run: () => request("POST /v1/trash/empty", {}, { is_confirmed: true }),
    done: "The trash is emptied.",
    project: ALL_PROJECTS,
  });

/** @param {Entry} entry */
const expiry = ({ expires_at }) => (expires_at == null ? "never" : `in ${duration(expires_at - Date.now())}`);

/** @type {(entry: Entry, all: Entry[]) => Content} */
function reasonOf(entry, all) {
  const warning = replicaWarning(entry, all);
  return [REASONS[entry.reason], warning && hint(warning)];
}

/** @type {Page} */
export function trashPage(signal) {
  const trash = resource(() => request("GET /v1/trash"), signal, { afterMs: () => RELOAD_MS });
  const all = () => trash.value?.entries ?? [];
  const list = table({
    name: "trash",
    key: (/** @type {Entry} */ entry) => entry.id,
    empty: () => nothingYet("trash", "The trash is empty. It keeps deleted VMs and volumes, by default for a day."),
    hasFilter: true,
    selected: bulkButtons,
    columns: [
      ["Name", nameOf, (entry) => [h("span.name", nameOf(entry)), hint(kindOf(entry))]],
      ["Reason", (entry) => REASONS[entry.reason], (entry) => reasonOf(entry, all())],
      ["Host", (entry) => hostName(entry.node), (entry) => nodeLink(entry.node)],
      ["Content of", (entry) => entry.content_at, (entry) => moment(entry.content_at)],
      ["Size", (entry) => entry.bytes, (entry) => h("span.whole", bytes(entry.bytes))],
      ["Expires", (entry) => entry.expires_at, (entry) => h("span.whole", expiry(entry))],
      [
        "Actions",
        null,
        (entry) => [
          button("Restore", () => openRestoreForm(entry, all()), {
            subject: nameOf(entry),
            project: projectOfEntry(entry),
          }),
          deleteButton([entry], nameOf(entry)),
        ],
      ],
    ],
  });
  /** @param {Api["TrashView"]} view */
  const content = ({ entries, silent_nodes: silent }) => [
    silent.length > 0 && h("p.banner.warn", `The trash of ${silent.map(hostName).join(", ")} is missing: no answer.`),
    list(entries.toReversed()),
  ];
  return () => {
    const entries = all();
    return [
      header("Trash", command("trash", "list"), entries.length > 0 && emptyButton(entries)),
      card(null, loaded(trash, content)),
    ];
  };
}
