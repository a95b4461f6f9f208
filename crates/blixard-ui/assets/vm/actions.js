// Buttons that start, stop, migrate, copy and delete VMs.

import {
  actionButton,
  button,
  checkbox,
  choice,
  command,
  confirmButton,
  field,
  flag,
  menu,
  openForm,
  restoreFromTrash,
} from "../actions.js";
import { failureOf, needsUpgrade, request } from "../api.js";
import { h } from "../dom.js";
import { count, mebibytes, sum, time } from "../format.js";
import { announce } from "../operations.js";
import { NAME, inProject } from "../projects.js";
import { hostName, hostWord, may, projectOf } from "../state.js";
import { messageOf, told } from "../text.js";
import { ago, hostChoices, meter, trashLink } from "../widgets.js";
import { openEditForm, openRecovery } from "./form.js";
import { hasReplica, isOff } from "./state.js";

/** Requests of one action on many VMs that wait at the same time. A browser has six connections. */
const PARALLEL_MAX = 4;
/** Most steps in one batch. */
const STEPS_MAX = 1000;
const NAMES_SHOWN_MAX = 12;

/** @typedef {(name: string) => Promise<unknown>} Verb */
/** @satisfies {Record<string, Verb>} */
const VERBS = {
  start: (name) => request("POST /v1/vms/{name}/start", { name }),
  stop: (name) => request("POST /v1/vms/{name}/stop", { name }, {}),
  restart: (name) => request("POST /v1/vms/{name}/restart", { name }, {}),
  suspend: (name) => request("POST /v1/vms/{name}/suspend", { name }),
  delete: (name) => request("DELETE /v1/vms/{name}", { name }),
};

/** @typedef {(name: string) => Api["VmStep"]} Step */
/** Steps of a batch, for the commands that take many VMs. @type {Record<string, Step | undefined>} */
const STEPS = {
  start: (name) => ({ start: { name } }),
  stop: (name) => ({ stop: { name } }),
  delete: (name) => ({ delete: { name } }),
};

/** @type {(vm: Vm, verb: keyof typeof VERBS, done: string) => Action} */
const action = ({ name }, verb, done) => ({
  command: command("vm", verb, name),
  run: () => VERBS[verb](name),
  done: `VM ${name} ${done}.`,
  project: projectOf(name),
});

/** @param {Vm} vm */
export const startButton = (vm) => actionButton("Start", vm.name, action(vm, "start", "starts"), "start");

/** @param {Vm} vm */
export const powerButton = (vm) =>
  !vm.desired.deleting &&
  (isOff(vm)
    ? startButton(vm)
    : confirmButton(
        "Stop",
        vm.name,
        "The guest is asked to shut down, and is forced off after 30 s.",
        action(vm, "stop", "stops"),
        true,
      ));

/** Describes what a migration would do. @param {Api["MovePlan"]} plan */
function migrationText({ to, mode, disk_mib, expected_pause_ms: pauseMs, notes }) {
  const how = {
    live: `The guest continues on ${hostName(to)}`,
    cold: `The guest is shut down, and boots on ${hostName(to)}`,
  };
  const start = mode === "live" || mode === "cold" ? how[mode] : `The VM migrates to ${hostName(to)}`;
  const pause = pauseMs == null ? "" : ` after a pause of about ${pauseMs} ms`;
  return h(
    "p.banner.good",
    `${start}${pause}.`,
    disk_mib > 0 && ` The data on ${mebibytes(disk_mib)} of disks is copied first.`,
    notes.map((note) => [" ", told(note), "."]),
  );
}

/** @param {Vm} vm */
function openMigrationForm({ name, node }) {
  openForm({
    title: `Migrate ${name}`,
    manual: "moves.md",
    fields: [
      choice("To", "to", [["", "the best host"], ...hostChoices(({ id }) => id !== node)]),
      checkbox("Shut the guest down for the migration", "cold"),
    ],
    submit: "Migrate",
    plan({ to, cold }) {
      const body = { to: to ? Number(to) : null, is_cold: Boolean(cold) };
      const line = command("vm", "migrate", name, flag("--to", hostWord(to)), cold && "--cold");
      async function run() {
        const plan = await request("POST /v1/vms/{name}/move", { name }, body);
        announce(plan.id ?? "", `VM ${name} is on ${hostName(plan.to)}.`, line);
      }
      const check = async () =>
        migrationText(await request("POST /v1/vms/{name}/move", { name }, { ...body, dry_run: true }));
      return { command: line, run, check, done: `VM ${name} migrates. The page Operations shows the progress.` };
    },
  });
}

/** Describes what a failover would lose. @param {Api["FailoverView"]} plan */
export function failoverText(plan) {
  const { to, from, point_at, is_current, is_in_sync, is_fenced, lacking_snapshots, loses_memory } = plan;
  let writes = `Writes after ${time(point_at)} (${ago(point_at)}) are lost.`;
  if (is_current) writes = "No write is lost.";
  else if (is_in_sync) writes = "Its replica has every flushed write.";
  const loss = [
    writes,
    lacking_snapshots?.length ? ` Only its old host has the snapshots ${lacking_snapshots.join(", ")}.` : "",
    loses_memory ? " Its saved memory is lost." : "",
  ].join("");
  const twice =
    from != null &&
    !is_current &&
    !is_fenced &&
    ` If ${hostName(from)} is only cut off, its guest still runs: make sure that it is off.`;
  return h("p.banner.warn", `It continues on ${hostName(to)}. ${loss}`, twice);
}

/** @param {Vm} vm */
export const failoverButton = ({ name }) =>
  confirmButton("Fail over", name, "The VM continues from its newest replica.", {
    command: command("vm", "failover", name),
    check: async () => failoverText(await request("POST /v1/vms/{name}/failover", { name }, {})),
    run: () => request("POST /v1/vms/{name}/failover", { name }, { is_confirmed: true }),
    done: `VM ${name} continues from its replica.`,
    project: projectOf(name),
  });

/** @type {(name: string, snapshot?: string) => void} */
export function openCloneForm(name, snapshot) {
  openForm({
    title: `Clone ${name}`,
    text: `The clone is a stopped VM on the same host, with a copy of ${snapshot ? `snapshot ${snapshot}` : "the present disks"}.`,
    fields: field("Name of the clone", "clone", { required: true, value: `${name.split(".")[0]}-copy`, ...NAME }),
    submit: "Clone",
    plan(values) {
      const clone = inProject(values.clone, projectOf(name));
      const line = command("vm", "clone", name, clone, flag("--snapshot", snapshot));
      async function run() {
        const job = await request("POST /v1/vms/{name}/clone", { name }, { name: clone, snapshot });
        announce(job.job, `VM ${clone} is ready.`, line);
      }
      return { command: line, run, done: `VM ${clone} is being copied. The page Operations shows the progress.` };
    },
  });
}

/** @param {string} name */
function openRenameForm(name) {
  openForm({
    title: `Rename ${name}`,
    text: "The guest's host name follows at its next start.",
    fields: field("New name", "renamed", { required: true, value: name, ...NAME }),
    submit: "Rename",
    plan(values) {
      const renamed = inProject(values.renamed, projectOf(name));
      return {
        command: command("vm", "rename", name, renamed),
        run: async () =>
          (location.hash = `#/vms/${(await request("POST /v1/vms/{name}/change", { name }, { name: renamed })).name}`),
        done: `VM ${name} is now ${renamed}.`,
      };
    },
  });
}

/** Describes all buttons of a VM's page. @param {Vm} vm */
export function vmButtons(vm) {
  const [{ name }, runs] = [vm, vm.phase === "running" && !isOff(vm)];
  if (vm.desired.deleting) return [];
  const own = { subject: name, project: projectOf(name) };
  const loss = `This deletes the VM, its snapshots and its disk of ${mebibytes(vm.disk_mib)}, created ${time(vm.created_at)}.`;
  const remove = {
    ...action(vm, "delete", "is being deleted"),
    run: () => VERBS.delete(name).then(() => (location.hash = "#/vms")),
    done: [`VM ${name} is being deleted.`, vm.disk_mib > 0 && [" You can restore it from the ", trashLink(), "."]],
    undo: vm.disk_mib > 0 ? restoreFromTrash(vm.id, name) : undefined,
  };
  return [
    powerButton(vm),
    Boolean(vm.options?.recovery) && button("Bring back", () => openRecovery(`Bring back ${name}`, [name]), own),
    button("Edit", () => openEditForm(name), { ...own, picture: "edit" }),
    button("Migrate", () => openMigrationForm(vm), { ...own, picture: "transfer" }),
    menu(
      name,
      runs &&
        confirmButton(
          "Restart",
          name,
          "The guest is asked to shut down, and then boots.",
          action(vm, "restart", "restarts"),
          true,
        ),
      runs &&
        confirmButton(
          "Suspend",
          name,
          "Its memory is saved on its host. A start continues it.",
          action(vm, "suspend", "is being suspended"),
          true,
        ),
      button("Clone", () => openCloneForm(name), own),
      button("Rename", () => openRenameForm(name), own),
      hasReplica(vm) && failoverButton(vm),
      (vm.phase === "running" || vm.options?.is_suspended) &&
        confirmButton("Force off", name, "The guest loses data that it has not written.", {
          command: command("vm", "stop", name, "--force"),
          run: () => request("POST /v1/vms/{name}/stop", { name }, { timeout_ms: 0 }),
          done: `VM ${name} is forced off.`,
          project: own.project,
        }),
      confirmButton("Delete", name, `${loss} The trash keeps its disk for a limited time.`, remove),
    ),
  ];
}

/**
 * Sends one kind of step for many VMs, and reports the result of each. A node before release 0.4.0 takes none.
 * @type {(step: Step, names: string[], note: (name: string, fault?: { message: string }) => void) => Promise<void>}
 */
async function sendInBatches(step, names, note) {
  try {
    for (let from = 0; from < names.length; from += STEPS_MAX) {
      const part = names.slice(from, from + STEPS_MAX);
      const results = await request("POST /v1/vm-batches", {}, { steps: part.map(step) });
      part.forEach((name, index) => note(name, results[index].fault ?? undefined));
    }
  } catch (error) {
    if (!needsUpgrade(error)) throw error;
  }
}

/** Describes the buttons for selected VMs. @param {Vm[]} vms */
export function bulkButtons(vms) {
  const [names, subject] = [vms.map((vm) => vm.name), count(vms.length, "VM")];
  const listed = names.slice(0, NAMES_SHOWN_MAX).join(", ") + (names.length > NAMES_SHOWN_MAX ? " and others" : "");
  // The user needs the role in all their projects.
  const projects = [...new Set(names.map(projectOf))];
  const project = projects.find((name) => !may("operator", name)) ?? projects[0];

  /** @type {(label: string, text: string, verb: Verb, words: string[], isHarmless: boolean) => Content} */
  function bulk(label, text, verb, words, isHarmless) {
    const step = STEPS[words[1]];
    /** @param {(content: Content) => void} say */
    async function run(say) {
      /** @type {string[]} */
      const failures = [];
      let answered = 0;
      /** @type {(name: string, fault?: { message: string } | null) => void} */
      function note(name, fault) {
        if (fault) failures.push(`${name}: ${messageOf(fault)}`);
        say(meter(label, ++answered, names.length, `${answered} of ${names.length}`));
      }
      if (step) await sendInBatches(step, names, note);

      const waiting = names.slice(answered).values();
      async function work() {
        for (const name of waiting) note(name, await verb(name).then(() => null, failureOf));
      }
      await Promise.all(Array.from({ length: PARALLEL_MAX }, work));
      if (failures.length)
        throw new Error(`${failures.length} of ${subject} failed. ${failures.slice(0, 3).join("; ")}`);
    }
    const line = step ? command(words, names) : `for vm in ${names.join(" ")}; do ${command(words)} "$vm"; done`;
    const done =
      verb === VERBS.delete
        ? [`The cluster deletes ${subject}. You can restore them from the `, trashLink(), "."]
        : `${label}: the cluster has accepted it for ${subject}.`;
    return confirmButton(label, subject, `${listed}. ${text}`, { command: line, run, project, done }, isHarmless);
  }
  const disks = mebibytes(sum(vms, (/** @type {Vm} */ vm) => vm.disk_mib));
  return [
    bulk("Start", "", VERBS.start, ["vm", "start"], true),
    bulk("Stop", "Their guests are asked to shut down.", VERBS.stop, ["vm", "stop"], true),
    bulk("Restart", "Their guests are asked to shut down, and then boot.", VERBS.restart, ["vm", "restart"], true),
    bulk("Back up", "", (name) => request("POST /v1/vms/{name}/backups", { name }, {}), ["backup", "create"], true),
    bulk(
      "Delete",
      `This deletes their snapshots, and disks of ${disks}. The trash keeps them for a limited time.`,
      VERBS.delete,
      ["vm", "delete"],
      false,
    ),
  ];
}
