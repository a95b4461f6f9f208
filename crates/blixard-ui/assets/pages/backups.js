// Backups, and the targets that store them.

import { button, checkbox, choice, command, confirmButton, field, flag, notify, openForm } from "../actions.js";
import { ALL_PROJECTS, request, requestBackups } from "../api.js";
import { h } from "../dom.js";
import { NONE, bytes, count, rate, time } from "../format.js";
import { announce, awaitOperation, runOperation } from "../operations.js";
import { RATE, parseRate, quantityField, rateText } from "../pickers/quantity.js";
import { hoursField } from "../pickers/schedule.js";
import { NAME, inProject } from "../projects.js";
import { projectOf, resource, vms } from "../state.js";
import { table } from "../table.js";
import { clause, messageOf, prose, told } from "../text.js";
import { attachButton } from "../vm/attachments.js";
import { badge, card, header, hint, loaded, moment, nothingYet, progress, someVms, vmLink } from "../widgets.js";
import { newKey } from "./backup-key.js";

/** @typedef {Api["Backup"] & { target: string }} Backup */
/** @typedef {{ backups: Backup[], failures: string[], hasTargets: boolean }} Listing */

/** Loads the backups of all targets. @type {(vm?: string) => Promise<Listing>} */
export async function loadBackups(vm) {
  const [targets, failures] = [await request("GET /v1/targets"), /** @type {string[]} */ ([])];
  /** @param {Api["TargetView"]} view */
  async function list({ name: target }) {
    const failed = (/** @type {Failure} */ error) =>
      void failures.push(`Target ${target} cannot be listed: ${messageOf(error)}`);
    return ((await requestBackups("GET /v1/targets/{target}/backups", { target, vm }).catch(failed)) ?? []).map(
      (backup) => ({ ...backup, target }),
    );
  }
  const backups = (await Promise.all(targets.map(list))).flat();
  return {
    backups: backups.sort((a, b) => (b.point?.created_at ?? 0) - (a.point?.created_at ?? 0)),
    failures,
    hasTargets: targets.length > 0,
  };
}

function openTargetForm() {
  const fresh = newKey();
  const file = URL.createObjectURL(
    new Blob([`# Key of Blixard backups. They cannot be restored without it.\n${fresh}\n`]),
  );
  openForm({
    title: "Add a target for backups",
    manual: "backups.md",
    fields: [
      field("Name", "target", { required: true }),
      field("S3 bucket, or a folder that all hosts mount", "location", {
        required: true,
        placeholder: "s3://bucket/path or /mnt/backups",
      }),
      field("URL of the S3 server", "endpoint", { placeholder: "Amazon's" }),
      field("Region", "region", { placeholder: "us-east-1" }),
      field("Access key id", "id"),
      field("Secret access key", "secret", { type: "password" }),
      h(
        "div.wide",
        choice("Encryption", "encryption", [
          [":new", "with a new key"],
          [":own", "with the key of earlier backups…"],
          [":none", "none"],
        ]),
      ),
      h("div.wide.for-own", field("Key", "key", { type: "password", placeholder: "AGE-SECRET-KEY-1…" })),
      h(
        "div.wide.for-new.banner.warn",
        h(
          "p",
          h("a", { href: file, download: "blixard-backups.key" }, "Download the key"),
          ", and keep it outside of the cluster. Without it, the backups are lost with the cluster.",
        ),
        checkbox("I have saved the key", "saved"),
      ),
    ],
    submit: "Add",
    plan({ target, location, endpoint, region, id, secret, encryption, key: own, saved }) {
      const key = { ":new": fresh, ":own": own.trim() }[encryption];
      const given = (/** @type {string} */ text) => text.trim() || null;
      const body = {
        location,
        key,
        endpoint: given(endpoint),
        region: given(region),
        access_key_id: given(id),
        secret_access_key: given(secret),
      };
      async function run() {
        if (encryption === ":new" && !saved)
          throw new Error("download the key first, and confirm that you have saved it");
        await request("PUT /v1/targets/{target}", { target }, body);
        const { warnings } = await request("POST /v1/targets/{target}/probe", { target });
        for (const warning of warnings)
          notify([`Target ${target}: `, clause(warning)], command("backup", "target", "list"), "warn");
      }
      const flags = [
        flag("--endpoint", endpoint),
        flag("--region", region),
        key === undefined ? "--no-encryption" : ["--key-file", "blixard-backups.key"],
      ];
      return {
        command: command("backup", "target", "add", target || "NAME", location || "LOCATION", flags),
        run,
        done: `Target ${target} is added.`,
      };
    },
  });
}

/** @param {Api["TargetView"]} view */
function openLimitForm({ name: target, limit: present }) {
  openForm({
    title: `Limit the backups to ${target}`,
    text: "Each host writes to the target at most at this rate. Running backups follow at once, and restores have no limit.",
    manual: "backups.md",
    fields: [
      quantityField("Rate", "limit", RATE, { value: rateText(present?.bytes_per_s), placeholder: "no limit" }),
      hoursField("Hours", "hours", present?.hours ?? ""),
    ],
    submit: "Set limit",
    plan({ limit, hours }) {
      const bytes_per_s = parseRate(limit);
      const flags = limit ? ["--limit", limit, "--hours", hours || "always"] : ["--limit", "none"];
      return {
        command: command("backup", "target", "set", target, flags),
        run: () =>
          bytes_per_s === null
            ? request("DELETE /v1/targets/{target}/limit", { target })
            : request("PUT /v1/targets/{target}/limit", { target }, { bytes_per_s, hours: hours || null }),
        done: limit ? `The limit of target ${target} is set.` : `Target ${target} has no limit.`,
      };
    },
  });
}

/** @param {Api["TargetView"]} view */
const limitButton = (view) => button("Set limit", () => openLimitForm(view), { role: "admin", subject: view.name });

/** @param {Api["TargetView"]} view */
function limitCell({ limit }) {
  if (!limit) return NONE;
  const { bytes_per_s, hours } = limit;
  return [rate(bytes_per_s), hours && hint(hours.includes(" ") ? hours : `${hours} UTC`)];
}

export const targetButton = (/** @type {boolean} */ isMain) =>
  button("Add target", openTargetForm, { role: "admin", kind: isMain && "primary", picture: "add" });

/** @param {string} name */
export function backUpButton(name) {
  async function open() {
    const targets = await request("GET /v1/targets");
    if (targets.length === 0) throw new Error("the cluster has no target for backups yet: add one on the page Backups");
    openForm({
      title: `Back up ${name}`,
      fields: choice(
        "Target",
        "target",
        targets.map((target) => target.name),
      ),
      submit: "Back up",
      plan({ target }) {
        const line = command("backup", "create", name, "--target", target);
        async function run() {
          const { job } = await request("POST /v1/vms/{name}/backups", { name }, { target });
          announce(job, `VM ${name} is backed up.`, line);
        }
        return { command: line, run, done: "The backup has begun. The page Operations shows its progress." };
      },
    });
  }
  return button("Back up now", open, {
    kind: "primary",
    picture: "backup",
    title: command("backup", "create", name),
    subject: name,
    project: projectOf(name),
  });
}

/** @param {Backup} view */
function openRestoreForm({ id: backup, target, vm_id, vm: oldName, point }) {
  const own = vms().find(({ id }) => id === vm_id);
  openForm({
    title: `Restore ${oldName ?? backup}`,
    text: `This backup is from ${time(point?.created_at)}.`,
    fields: field("As a new VM with this name", "name", {
      placeholder: own ? `no, replace ${own.name}` : `no, as ${oldName}`,
      ...NAME,
    }),
    submit: "Restore",
    isDestructive: Boolean(own),
    plan(values) {
      const name = inProject(values.name, projectOf(oldName ?? ""));
      const replaced = name ? undefined : own;
      const restart = replaced?.desired.power === "on";
      const loss = `VM ${own?.name} loses all that it has written since.${restart ? " Its guest is shut down first, and boots again afterwards." : ""}`;
      return {
        command: command("backup", "restore", backup, "--target", target, flag("--name", name), restart && "--restart"),
        check: async () => replaced && h("p.banner.warn", loss),
        run: (say) => runOperation({ restore_backup: { target, backup, name: name || null, restart } }, say),
        done: `VM ${name || own?.name || oldName} has the disks of the backup.`,
      };
    },
  });
}

/** @type {(subject: string, target: string, backup?: string) => Content} */
function verifyButton(subject, target, backup) {
  const plan = () => ({
    command: command("backup", "verify", backup, "--target", target),
    run: (/** @type {(content: Content) => void} */ say) =>
      requestBackups("POST /v1/targets/{target}/verify", { target, backup }, (now) =>
        say(progress("reading", now.bytes_done, now.bytes_total)),
      ),
    result: (/** @type {Api["Backup"][]} */ all) =>
      all.some((backup) => backup.damage)
        ? all.map(
            (backup) =>
              backup.damage &&
              h("p.banner.bad", `Backup ${backup.id} of ${backup.vm} is damaged: `, clause(backup.damage)),
          )
        : h("p.banner.good", `${count(all.length, "backup")} checked: nothing is damaged.`),
  });
  return button(
    "Verify",
    () =>
      openForm({
        title: `Verify ${subject}?`,
        text: "A host reads all content, and compares it with its hashes.",
        submit: "Verify",
        plan,
      }),
    { subject, project: ALL_PROJECTS },
  );
}

/** @param {Backup} view */
function buttons(view) {
  const [{ id: backup, target }, subject] = [view, `backup ${view.id.slice(0, 8)}`];
  return [
    button("Restore", () => openRestoreForm(view), { subject, project: projectOf(view.vm ?? "") }),
    view.vm && attachButton(view.vm, subject, { backup: { target, id: backup } }, [backup, "--target", target]),
    verifyButton(subject, target, backup),
    confirmButton("Delete", subject, "It cannot be undone.", {
      command: command("backup", "delete", backup, "--target", target),
      async run(say) {
        const job = await request("DELETE /v1/targets/{target}/backups/{backup}", { target, backup });
        if (job) await awaitOperation(job.job, say);
      },
      done: "The backup is deleted.",
      role: "admin",
    }),
  ];
}

/** Returns a function that describes backups. @param {boolean} hasFilter */
export function backupList(hasFilter) {
  let hasTargets = true;
  const list = table({
    name: "backups",
    key: (/** @type {Backup} */ backup) => `${backup.target} ${backup.id}`,
    empty: () =>
      hasTargets
        ? nothingYet("backup", "No backups yet. The tab Backups of a VM makes one, or sets a schedule.")
        : nothingYet(
            "backup",
            "Backups need a target: an S3 bucket, or a folder that all hosts mount.",
            targetButton(false),
          ),
    hasFilter,
    columns: [
      [
        "VM",
        (backup) => backup.vm,
        (backup) => [
          backup.vm ? vmLink(backup.vm) : backup.id,
          backup.damage && [" ", badge("damaged"), hint(told(backup.damage))],
        ],
      ],
      [
        "Made",
        (backup) => backup.point?.created_at,
        (backup) => [moment(backup.point?.created_at), backup.is_scheduled && hint("scheduled")],
      ],
      ["Target", (backup) => backup.target],
      [
        "Data",
        (backup) => backup.point?.data_bytes,
        (backup) => backup.point && [bytes(backup.point.data_bytes), hint(`${bytes(backup.point.added_bytes)} added`)],
      ],
      ["Actions", null, buttons],
    ],
  });
  return (/** @type {Listing} */ listing) => {
    hasTargets = listing.hasTargets;
    return [listing.failures.map((text) => h("p.banner.bad", prose(text))), list(listing.backups)];
  };
}

/** @type {Page} */
export function backupsPage(signal) {
  const [backups, list] = [resource(() => loadBackups(), signal, { on: /backup/ }), backupList(true)];
  const targets = resource(() => request("GET /v1/targets"), signal, { on: /^state$/ });
  const removeButton = (/** @type {string} */ target) =>
    confirmButton("Remove", target, "Its backups stay where they are. The cluster forgets its key and credentials.", {
      command: command("backup", "target", "delete", target),
      run: () => request("DELETE /v1/targets/{target}", { target }),
      done: `Target ${target} is removed.`,
      role: "admin",
    });
  const targetList = table({
    name: "targets",
    key: (/** @type {Api["TargetView"]} */ target) => target.name,
    empty: () => null,
    columns: [
      ["Name", (target) => target.name, (target) => h("span.name", target.name)],
      ["Location", (target) => target.location, (target) => [h("code", target.location), hint(target.endpoint)]],
      ["Encrypted", (target) => (target.is_encrypted ? "yes" : "no")],
      ["Scheduled for", (target) => target.vms.length, (target) => someVms(target.vms)],
      ["Limit", (target) => target.limit?.bytes_per_s, limitCell],
      [
        "Actions",
        null,
        (target) => [
          verifyButton(`all on ${target.name}`, target.name),
          limitButton(target),
          removeButton(target.name),
        ],
      ],
    ],
  });
  return () => [
    header("Backups", command("backup", "list"), targetButton(true)),
    Boolean(targets.value?.length) && card("Targets", targetList(targets.value ?? [])),
    card(null, loaded(backups, list)),
  ];
}
