// The dialog that brings back VMs whose disks are lost. The node ranks their copies, and the user confirms or chooses.

import { checkbox, command, openDialog, openForm } from "../actions.js";
import { failureOf, request } from "../api.js";
import { h, patch } from "../dom.js";
import { count, duration, time } from "../format.js";
import { awaitOperation } from "../operations.js";
import { hostName } from "../state.js";
import { hint, told } from "../widgets.js";

/** Requests that wait at the same time. Each asks all nodes and targets, and a browser has six connections. */
const PARALLEL_MAX = 3;
/** Snapshots, and backups of one target, that a table shows. */
const ROWS_OF_A_KIND_MAX = 3;

/** @typedef {Api["DiskCopyView"]} Copy */
/**
 * Answer of the node about one VM.
 * @typedef {object} Plan
 * @property {string} name
 * @property {Api["VmRecoveryView"]} [view]
 * @property {string} [refusal] Reason why there is no view.
 */

/**
 * Calls a function for each item, a few at a time.
 * @template T
 * @param {T[]} items
 * @param {(item: T) => Promise<void>} work
 */
async function forEachInParallel(items, work) {
  const waiting = items.values();
  async function worker() {
    for (const item of waiting) await work(item);
  }
  await Promise.all(Array.from({ length: PARALLEL_MAX }, worker));
}

/** @param {Copy} copy */
const kindOf = ({ kind, name }) => (name ? `${kind} ${name}` : kind);
/** @param {Copy} copy */
const placeOf = ({ target, node }) => target ?? (node == null ? "" : hostName(node));
/** Returns the name of the form's field with the chosen copy of a VM. @param {string} name */
const fieldOf = (name) => `from:${name}`;

/** @param {Copy} copy */
function contentOf({ is_complete, at }) {
  if (is_complete) return "all writes";
  return at == null ? "unknown" : `all up to ${time(at)}`;
}

/** @param {Copy} copy */
function lossOf({ is_complete, loss_ms }) {
  if (is_complete) return "nothing";
  return loss_ms == null ? "unknown" : `about ${duration(Math.max(1000, loss_ms))}`;
}

/** Describes why a copy cannot be chosen, or what else follows from its choice. @param {Copy} copy */
function notesOf({ obstacle, is_unknown, continues_on, volumes_from_replicas, detached_volumes, image }) {
  if (obstacle) return hint(told(`it cannot be ${is_unknown ? "read" : "used"}: ${obstacle}.`));
  return [
    continues_on != null && hint(`The VM continues on ${hostName(continues_on)}.`),
    image != null && hint(`The VM changes to image ${image}, on which this copy lies.`),
    volumes_from_replicas.length > 0 &&
      hint(`The volumes ${volumes_from_replicas.join(", ")} continue from their own replicas.`),
    detached_volumes.length > 0 && hint(`The VM continues without the volumes ${detached_volumes.join(", ")}.`),
  ];
}

/** Returns the copies that a table shows, in the node's order. @param {Api["VmRecoveryView"]} view */
function shownCopies({ copies, chosen }) {
  /** @type {Map<string, number>} */
  const counts = new Map();
  return copies.filter((copy) => {
    const key = `${copy.kind} ${placeOf(copy)}`;
    const number = (counts.get(key) ?? 0) + 1;
    counts.set(key, number);
    return number <= ROWS_OF_A_KIND_MAX || copy.id === chosen?.id;
  });
}

/** @param {Api["VmRecoveryView"]} view */
function copyTable(view) {
  /** @param {Copy} copy */
  function row(copy) {
    const attributes = { type: "radio", name: fieldOf(view.vm), value: copy.id, checked: copy.id === view.chosen?.id };
    const title = `${kindOf(copy)} on ${placeOf(copy)}`;
    return h(
      "tr",
      h("td", copy.obstacle ? title : h("label.check", h("input", attributes), title), notesOf(copy)),
      h("td", contentOf(copy)),
      h("td", lossOf(copy)),
    );
  }
  const headings = ["Copy", "Has", "Would lose"].map((title) => h("th", { scope: "col" }, title));
  const rows = shownCopies(view).map(row);
  return h("table", { "aria-label": `Copies of ${view.vm}` }, h("thead", h("tr", headings)), h("tbody", rows));
}

/** @param {Plan} plan */
function describe({ name, view, refusal }) {
  const title = h("strong", name);
  if (!view) return h("li", title, h("p.banner.bad", told(refusal ?? "")));
  if (!view.problem) return h("li", title, " has its disks, so there is nothing to recover.");

  const { chosen, copies, silent_node } = view;
  const mayMissBetter = copies.some((copy) => copy.is_unknown) && !chosen?.is_complete;
  const warnings = [
    !chosen && `No copy of ${name} can be used now.`,
    chosen && mayMissBetter && "A copy that cannot be read may have later writes.",
    chosen && silent_node != null && `If ${hostName(silent_node)} is still on, ${name} runs twice.`,
  ].filter(Boolean);
  return h(
    "li",
    title,
    ` ${told(view.problem)}.`,
    copies.length > 0 && copyTable(view),
    warnings.length > 0 && h("p.banner.warn", warnings.join(" ")),
  );
}

/**
 * Recovers each VM from its copy, and returns the failures.
 * @type {(steps: { name: string, from: string }[], say: (content: Content) => void) => Promise<string[]>}
 */
async function recover(steps, say) {
  /** @type {string[]} */
  const failures = [];
  /** @type {{ name: string, id: string }[]} */
  const begun = [];

  // All begin before the first wait, because a restore may take hours and a failover takes seconds.
  await forEachInParallel(steps, async ({ name, from }) => {
    try {
      const { operation } = await request("POST /v1/vms/{name}/recover", { name }, { from, is_confirmed: true });
      if (operation) begun.push({ name, id: operation.id });
    } catch (error) {
      failures.push(`VM ${name}: ${failureOf(error).message}`);
    }
  });
  for (const { name, id } of begun) {
    await awaitOperation(id, say).catch((error) => failures.push(`VM ${name}: ${failureOf(error).message}`));
  }
  return failures;
}

/** @type {(title: string, plans: Plan[]) => void} */
function openChoice(title, plans) {
  const usable = plans.filter(({ view }) => view?.chosen);
  const silentNodes = new Set(usable.flatMap(({ view }) => view?.silent_node ?? []));
  const silentHosts = [...silentNodes].map((node) => hostName(node)).join(", ");
  openForm({
    title,
    text: "Each VM keeps its name, addresses, ports and backups, and starts. The disks on a lost host are not deleted.",
    fields: [
      h("ul.changes.wide", plans.map(describe)),
      silentNodes.size > 0 &&
        h("div.wide", checkbox(`I have made sure that ${silentHosts} is off, so that no VM runs twice`, "off")),
    ],
    submit: `Bring back ${count(usable.length, "VM")}`,
    plan(values) {
      const steps = usable.map(({ name }) => ({ name, from: values[fieldOf(name)] }));
      return {
        command: steps.map(({ name, from }) => command("vm", "recover", name, "--from", from)).join("\n"),
        async run(say) {
          if (silentNodes.size > 0 && !values.off)
            throw new Error(`make sure that ${silentHosts} is off, and confirm that`);
          return recover(steps, say);
        },
        result: (failures) => [
          h("p", `${count(steps.length - failures.length, "VM")} of ${steps.length} will run again.`),
          failures.map((message) => h("p.banner.bad", told(message))),
        ],
      };
    },
  });
}

/** Asks for the copies of VMs, and offers to continue from them. @type {(title: string, names: string[]) => Promise<void>} */
export async function openRecovery(title, names) {
  // A node or target that does not answer delays each request by seconds.
  const dialog = openDialog();
  /** @param {Content} content */
  function show(content) {
    const close = h("button", { type: "button", onclick: () => dialog.close() }, "Close");
    patch(dialog, h("h2", { id: "dialog-title" }, title), h("div.body", content), h("div.buttons", close));
  }
  show(h("p", { role: "status" }, `Looking for the copies of ${count(names.length, "VM")}…`));
  dialog.showModal();

  /** @type {Plan[]} */
  const plans = names.map((name) => ({ name }));
  await forEachInParallel(plans, async (plan) => {
    if (!dialog.open) return;
    try {
      plan.view = await request("POST /v1/vms/{name}/recover", { name: plan.name }, {});
    } catch (error) {
      plan.refusal = failureOf(error).message;
    }
  });
  if (!dialog.open) return;

  if (plans.some(({ view }) => view?.chosen)) {
    dialog.close();
    openChoice(title, plans);
  } else {
    show(h("ul.changes", plans.map(describe)));
  }
}
