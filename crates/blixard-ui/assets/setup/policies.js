// Policies, which give HA, replicas, backups and snapshots to all VMs with certain labels.

import { button, command, confirmButton, endedProtections, field, flag, openForm } from "../actions.js";
import { ALL_PROJECTS, needsUpgrade, request } from "../api.js";
import { h } from "../dom.js";
import { count, labels } from "../format.js";
import { retentionText, scheduleText, splitSnapshots } from "../pickers/schedule.js";
import { NAME, inProject, loadOwnProjects, projectChoice } from "../projects.js";
import { may, projectOf, resource } from "../state.js";
import { table } from "../table.js";
import { fieldsOf } from "../vm/form/fields.js";
import { loadOffers } from "../vm/form/lists.js";
import {
  followProtection,
  presetCards,
  presetObstacle,
  protectionNotes,
  protectionWarnings,
} from "../vm/form/protection.js";
import { card, header, hint, loaded, nothingYet, tags } from "../widgets.js";

/** @typedef {Api["Policy"]} Policy */

/** Reads labels that commas separate. @param {string} text */
function labelsOf(text) {
  const pairs = text.split(",").filter((pair) => pair.trim());
  return Object.fromEntries(pairs.map((pair) => pair.trim().split(/=(.*)/s, 2).concat("")));
}

/** Returns the command that turns a policy into another. @type {(before: Policy | undefined, after: Policy) => string} */
function commandOf(before, after) {
  const selection = labels(after.labels).map((label) => flag("--label", label));
  // The flags of a backup would otherwise keep the values that the form has emptied.
  const removed = /** @type {const} */ (["rpo", "backup", "snapshots"]).filter(
    (key) => before?.[key] && (key === "backup" || !after[key]),
  );
  return command(
    ["policy", before ? "set" : "add", after.name || "NAME"],
    selection.length > 0 ? selection : "--all",
    removed.map((key) => ["--unset", key]),
    after.ha ? "--ha" : before?.ha && "--ha=off",
    flag("--replicas", after.replicas || (before?.replicas ? 0 : null)),
    flag("--rpo", after.rpo),
    flag("--backup", after.backup?.target),
    flag("--every", after.backup?.every),
    flag("--keep", after.backup?.keep),
    flag("--verify-every", after.backup?.verify),
    flag("--snapshots", after.snapshots),
  );
}

/** @type {(name: string, selection: Policy["labels"], values: Values) => Policy} */
function policyOf(name, selection, values) {
  const text = (/** @type {string} */ key) => values[key].trim() || undefined;
  const backup = { target: values.backup, every: text("every"), keep: text("keep"), verify: text("verify-every") };
  return {
    name,
    labels: selection,
    ha: Boolean(values.ha),
    replicas: Number(values.replicas),
    rpo: text("rpo"),
    backup: values.backup ? backup : undefined,
    snapshots: text("snapshots"),
  };
}

/** Returns the values of the fields, which a policy shares with a VM. @type {(policy?: Policy) => Values} */
const fieldValues = (policy) => ({
  ha: policy?.ha ? "on" : "",
  replicas: String(policy?.replicas || ""),
  rpo: policy?.rpo ?? "",
  backup: policy?.backup?.target ?? "",
  every: policy?.backup?.every ?? "",
  keep: policy?.backup?.keep ?? "",
  "verify-every": policy?.backup?.verify ?? "",
  snapshots: policy?.snapshots ?? "",
});

/** Returns what a change of a policy deletes, although no protection ends. @type {(before: Policy, after: Policy) => string[]} */
function deletionWarnings(before, after) {
  const warnings = [];
  const replicasOf = (/** @type {Policy} */ { ha, replicas = 0 }) => Math.max(replicas, ha ? 1 : 0);
  if (replicasOf(after) < replicasOf(before)) warnings.push("Fewer replicas remove replicas that its VMs have.");
  if (before.backup && after.backup && before.backup.keep !== after.backup.keep && may("admin")) {
    warnings.push("The new retention also applies to the existing backups of its VMs, and may delete some.");
  }
  const retentionOf = (/** @type {Policy} */ { snapshots }) => splitSnapshots(snapshots ?? "")[1];
  if (before.snapshots && after.snapshots && retentionOf(before) !== retentionOf(after)) {
    warnings.push("The new retention may delete scheduled snapshots that its VMs have.");
  }
  return warnings;
}

/** @type {(before?: Policy, revision?: string) => Promise<void>} */
async function openPolicyForm(before, revision) {
  const [offers, projects] = await Promise.all([loadOffers(), loadOwnProjects()]);
  const shownLabels = labels(before?.labels ?? {}).join(", ");
  const initial = fieldValues(before);
  openForm({
    title: before ? `Change ${before.name}` : "Add a policy",
    manual: "policies.md",
    isLarge: true,
    text: "It applies to each VM of its project with all these labels, also to future ones. A VM's own setting wins.",
    fields: [
      !before && [field("Name", "name", { required: true, ...NAME }), projectChoice(projects)],
      field("Labels", "labels", { value: shownLabels, placeholder: "all VMs, or env=prod, tier=db", class: "double" }),
      presetCards(initial),
      fieldsOf("Protection", initial, offers),
    ],
    submit: before ? "Save" : "Add",
    onInput: (form, name) => followProtection(form, name, offers),
    plan(values) {
      const policy = before?.name ?? inProject(values.name, values.project);
      // The value of a label may have a comma.
      const selection = before && values.labels === shownLabels ? before.labels : labelsOf(values.labels);
      const definition = policyOf(policy, selection, values);
      const put = (/** @type {boolean} */ dry_run) =>
        request("PUT /v1/policies/{policy}", { policy }, { definition, only_new: !before, revision, dry_run });
      return {
        command: commandOf(before, definition),
        notes: protectionNotes(values, protectionWarnings(values, offers, [""])),
        losses:
          before &&
          (async () => [
            ...(await endedProtections({ policies: [definition] })),
            ...deletionWarnings(before, definition),
          ]),
        async check() {
          // The node would refuse a policy without any setting, which the user is about to choose.
          if (!settingsOf(definition)) return null;
          return hint(`VMs that have these labels: ${(await put(true)).vms}`);
        },
        async run() {
          const obstacle = presetObstacle(values);
          if (obstacle) throw new Error(obstacle);
          await put(false);
        },
        done: `Policy ${policy} is ${before ? "changed" : "added"}.`,
      };
    },
  });
}

/** @param {Policy} policy */
function settingsOf({ ha, replicas, rpo, backup, snapshots }) {
  const [schedule, retention] = splitSnapshots(snapshots ?? "");
  const settings = [
    ha && "HA",
    replicas && count(replicas, "replica"),
    rpo && `RPO ${rpo}`,
    backup && `backups to ${backup.target} ${scheduleText(backup.every ?? "daily")}`,
    snapshots && `snapshots ${scheduleText(schedule)} (keeps ${retentionText(retention)})`,
  ];
  return settings.filter(Boolean).join(", ");
}

/** @param {Api["PolicyView"]} view */
function buttons({ definition, revision }) {
  const policy = definition.name;
  const project = projectOf(policy);
  const effect = "Its VMs lose HA and their schedules. They keep their replicas, backups and snapshots.";
  return [
    button("Change", () => openPolicyForm(definition, revision), { subject: policy, project }),
    confirmButton("Delete", policy, effect, {
      command: command("policy", "delete", policy),
      losses: () => endedProtections({ deleted_policies: [policy] }),
      run: () => request("DELETE /v1/policies/{policy}", { policy }),
      done: `Policy ${policy} is deleted.`,
      project,
    }),
  ];
}

export const policyButton = () =>
  button("Add policy", () => openPolicyForm(), { kind: "primary", picture: "add", project: ALL_PROJECTS });

/** @type {Page} */
export function policiesPage(signal) {
  const load = () => request("GET /v1/policies").catch((error) => (needsUpgrade(error) ? [] : Promise.reject(error)));
  const policies = resource(load, signal, { on: /^state$/ });
  const list = table({
    name: "policies",
    key: (/** @type {Api["PolicyView"]} */ view) => view.definition.name,
    empty: () => nothingYet("shield", "No policies yet. A policy protects all VMs with a label, so none is forgotten."),
    columns: [
      ["Name", (view) => view.definition.name, (view) => h("span.name", view.definition.name)],
      [
        "Selects",
        (view) => labels(view.definition.labels).join(),
        ({ definition }) => (labels(definition.labels).length > 0 ? tags(labels(definition.labels)) : "all VMs"),
      ],
      ["VMs", (view) => view.vms],
      ["Gives", (view) => settingsOf(view.definition)],
      ["Actions", null, buttons],
    ],
  });
  return () => [header("Policies", command("policy", "list"), policyButton()), card(null, loaded(policies, list))];
}
