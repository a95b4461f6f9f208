// Policies, which give HA, replicas, backups and snapshots to all VMs with certain labels.

import { button, checkbox, choice, command, confirmButton, field, flag, openForm } from "../actions.js";
import { ALL_PROJECTS, needsUpgrade, request } from "../api.js";
import { h } from "../dom.js";
import { labels } from "../format.js";
import { NAME, inProject, loadOwnProjects, projectChoice } from "../projects.js";
import { projectOf, resource } from "../state.js";
import { table } from "../table.js";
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
  const backup = { target: values.backup, every: text("every"), keep: text("keep"), verify: text("verify") };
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

/** @type {(before?: Policy, revision?: string) => Promise<void>} */
async function openPolicyForm(before, revision) {
  const [targets, projects] = await Promise.all([request("GET /v1/targets"), loadOwnProjects()]);
  const shownLabels = labels(before?.labels ?? {}).join(", ");
  openForm({
    title: before ? `Change ${before.name}` : "Add a policy",
    text: "It applies to each VM of its project with all these labels, also to future ones. A VM's own setting wins.",
    fields: [
      !before && [field("Name", "name", NAME), projectChoice(projects)],
      field("Labels", "labels", { value: shownLabels, placeholder: "all VMs, or env=prod, tier=db" }),
      checkbox("HA: restart them elsewhere if their host is lost", "ha", before?.ha),
      field("Replicas on other hosts", "replicas", {
        type: "number",
        min: 0,
        value: before?.replicas,
        placeholder: "0",
      }),
      field("RPO: their highest age", "rpo", { value: before?.rpo, placeholder: "30s" }),
      choice("Scheduled backups to", "backup", [["", "none"], ...targets.map((it) => it.name)], before?.backup?.target),
      field("Schedule", "every", { value: before?.backup?.every, placeholder: "daily, 6h, sun@02:30 Europe/Berlin" }),
      field("Keep", "keep", { value: before?.backup?.keep, placeholder: "7d,4w,6mo" }),
      field("Verify them", "verify", { value: before?.backup?.verify, placeholder: "never" }),
      field("Scheduled snapshots", "snapshots", { value: before?.snapshots, placeholder: "none, or hourly:24" }),
    ],
    submit: before ? "Save" : "Add",
    plan(values) {
      const policy = before?.name ?? inProject(values.name, values.project);
      // The value of a label may have a comma.
      const selection = before && values.labels === shownLabels ? before.labels : labelsOf(values.labels);
      const definition = policyOf(policy, selection, values);
      const put = (/** @type {boolean} */ dry_run) =>
        request("PUT /v1/policies/{policy}", { policy }, { definition, only_new: !before, revision, dry_run });
      return {
        command: commandOf(before, definition),
        check: () => put(true).then(({ vms }) => hint(`VMs that have these labels: ${vms}`)),
        run: () => put(false),
        done: `Policy ${policy} is ${before ? "changed" : "added"}.`,
      };
    },
  });
}

/** @param {Policy} policy */
function settingsOf({ ha, replicas, rpo, backup, snapshots }) {
  const settings = [
    ha && "HA",
    replicas && `replicas ${replicas}`,
    rpo && `RPO ${rpo}`,
    backup && `backups to ${backup.target} (${backup.every ?? "daily"})`,
    snapshots && `snapshots ${snapshots}`,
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
      run: () => request("DELETE /v1/policies/{policy}", { policy }),
      done: `Policy ${policy} is deleted.`,
      project,
    }),
  ];
}

/** @type {Page} */
export function policiesPage(signal) {
  const load = () => request("GET /v1/policies").catch((error) => (needsUpgrade(error) ? [] : Promise.reject(error)));
  const policies = resource(load, signal, { on: /^state$/ });
  const list = table({
    name: "policies",
    key: (/** @type {Api["PolicyView"]} */ it) => it.definition.name,
    empty: () => nothingYet("shield", "No policies yet. A policy protects all VMs with a label, so none is forgotten."),
    columns: [
      ["Name", (it) => it.definition.name, (it) => h("span.name", it.definition.name)],
      [
        "Selects",
        (it) => labels(it.definition.labels).join(),
        ({ definition }) => (labels(definition.labels).length > 0 ? tags(labels(definition.labels)) : "all VMs"),
      ],
      ["VMs", (it) => it.vms],
      ["Gives", (it) => settingsOf(it.definition)],
      ["Actions", null, buttons],
    ],
  });
  const add = () =>
    button("Add policy", () => openPolicyForm(), { kind: "primary", picture: "add", project: ALL_PROJECTS });
  return () => [header("Policies", command("policy", "list"), add()), card(null, loaded(policies, list))];
}
