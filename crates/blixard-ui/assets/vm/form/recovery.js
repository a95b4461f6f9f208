// The dialog that brings back VMs whose disks are lost. The node ranks their copies, and the user confirms or chooses.

import { checkbox, command, openForm, openWaitingDialog, problem } from "../../actions.js";
import { failureOf, request } from "../../api.js";
import { h, patch } from "../../dom.js";
import { count, duration, time } from "../../format.js";
import { awaitOperation } from "../../operations.js";
import { hostName } from "../../state.js";
import { clause } from "../../text.js";
import { hint } from "../../widgets.js";
import { portLinks } from "../ports.js";
import { vmAddresses } from "../state.js";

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
 * @property {Copy | null} [empty] Consequences of an empty disk, if no copy can be used.
 * @property {Failure} [refusal] Reason why there is no view.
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
  if (obstacle) return hint(`It cannot be ${is_unknown ? "read" : "used"}: `, clause(obstacle), ".");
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

/** @type {(content: string, loss: string) => Content} */
const factCells = (content, loss) => [
  h("td", { "data-title": "Has" }, content),
  h("td", { "data-title": "Would lose" }, loss),
];

/** @type {(view: Api["VmRecoveryView"], empty: Plan["empty"]) => Content} */
function copyTable(view, empty) {
  /** @param {Copy} copy */
  function row(copy) {
    const attributes = { type: "radio", name: fieldOf(view.vm), value: copy.id, checked: copy.id === view.chosen?.id };
    const title = `${kindOf(copy)} on ${placeOf(copy)}`;
    return h(
      "tr",
      h("td", copy.obstacle ? title : h("label.check", h("input", attributes), title), notesOf(copy)),
      factCells(contentOf(copy), lossOf(copy)),
    );
  }
  const headings = ["Copy", "Has", "Would lose"].map((title) => h("th", { scope: "col" }, title));
  /** @type {(value: string, title: string, content: string, loss: string) => Content} */
  function otherRow(value, title, content, loss) {
    const attributes = { type: "radio", name: fieldOf(view.vm), value, checked: !value && !view.chosen };
    return h(
      "tr",
      h(
        "td",
        { colspan: !content && 3 },
        h("label.check", h("input", attributes), title),
        value === "empty" && empty && notesOf(empty),
      ),
      content && factCells(content, loss),
    );
  }
  const rows = [
    shownCopies(view).map(row),
    // Giving a disk up is offered only as the last resort.
    !view.chosen && otherRow("empty", "an empty disk", "only its image", "all its data"),
    otherRow("", "none: leave it down for now", "", ""),
  ];
  return h("table", { "aria-label": `Copies of ${view.vm}` }, h("thead", h("tr", headings)), h("tbody", rows));
}

/** @param {Plan} plan */
function describe({ name, view, empty, refusal }) {
  const title = h("strong", name);
  if (!view) return h("li", title, problem(refusal));
  if (!view.problem) return h("li", title, " has its disks, so there is nothing to recover.");

  const { chosen, copies } = view;
  const mayMissBetter = copies.some((copy) => copy.is_unknown) && !chosen?.is_complete;
  const warnings = [
    !chosen && `No copy of ${name} can be used now.`,
    chosen && mayMissBetter && "A copy that cannot be read may have later writes.",
  ].filter(Boolean);
  return h(
    "li",
    title,
    [" cannot start: ", clause(view.problem), "."],
    copyTable(view, empty),
    warnings.length > 0 && hint(warnings.join(" ")),
  );
}

/** @typedef {{ name: string, from: string }} Step */

/**
 * Recovers each VM from its copy. Returns the failure of each VM that has one.
 * @type {(steps: Step[], starts: boolean, say: (content: Content) => void) => Promise<Map<string, Failure>>}
 */
async function recover(steps, starts, say) {
  /** @type {Map<string, Failure>} */
  const failures = new Map();
  /** @type {{ name: string, id: string }[]} */
  const begun = [];

  // All begin before the first wait, because a restore may take hours and a failover takes seconds.
  await forEachInParallel(steps, async ({ name, from }) => {
    try {
      const body = { from, stays_off: !starts, is_confirmed: true };
      const { operation } = await request("POST /v1/vms/{name}/recover", { name }, body);
      if (operation) begun.push({ name, id: operation.id });
    } catch (error) {
      failures.set(name, failureOf(error));
    }
  });
  for (const { name, id } of begun) {
    await awaitOperation(id, say).catch((error) => failures.set(name, failureOf(error)));
  }
  return failures;
}

/** Describes where a VM is reachable again, or why it is not. @type {(step: Step, failure?: Failure) => Promise<Content>} */
async function outcomeOf({ name, from }, failure) {
  if (failure) return h("li", h("strong", name), problem(failure));
  const vm = await request("GET /v1/vms/{name}", { name }).catch(() => undefined);
  const address = vm && vmAddresses(vm)[0];
  const hasPorts = vm && (vm.options?.network?.publish ?? vm.publish).length > 0;
  return h(
    "li",
    [
      h("strong", name),
      " is back",
      from === "empty" && " with an empty disk",
      vm?.node != null && ` on ${hostName(vm.node)}`,
    ],
    [address && `, with its address ${address}`, hasPorts ? [" and its ports ", portLinks(vm)] : "."],
  );
}

/** @type {(title: string, plans: Plan[]) => void} */
function openChoice(title, plans) {
  const silentNodes = new Set(plans.flatMap(({ view }) => view?.silent_node ?? []));
  const silentHosts = [...silentNodes].map(hostName).join(", ");
  openForm({
    title,
    manual: "recovery.md",
    isLarge: true,
    text: "Each VM keeps its name, address, ports and backups. The disks on a lost host are not deleted.",
    fields: [
      h("ul.changes.copies.wide", plans.map(describe)),
      h("div.wide", checkbox("Start at once", "start", true)),
      silentNodes.size > 0 &&
        h(
          "div.wide.banner.warn",
          checkbox(`I have made sure that ${silentHosts} is off. Otherwise a VM would run twice.`, "off"),
        ),
    ],
    submit: "Bring back",
    plan(values) {
      const steps = plans.map(({ name }) => ({ name, from: values[fieldOf(name)] })).filter(({ from }) => from);
      const starts = Boolean(values.start);
      const commands = steps.map(({ name, from }) =>
        command("vm", "recover", name, from === "empty" ? "--empty" : ["--from", from], !starts && "--no-start"),
      );
      return {
        command: commands.join("\n") || command("vm", "recover", plans[0].name, "--dry-run"),
        destructiveLabel: steps.some(({ from }) => from === "empty") ? "Give up the data" : undefined,
        async run(say) {
          if (steps.length === 0) throw new Error("choose a copy first");
          if (silentNodes.size > 0 && !values.off)
            throw new Error(`make sure that ${silentHosts} is off, and confirm that`);
          const failures = await recover(steps, starts, say);
          return Promise.all(steps.map((step) => outcomeOf(step, failures.get(step.name))));
        },
        result: (outcomes) => h("ul.changes", outcomes),
      };
    },
  });
}

/** Asks what a VM loses with an empty disk. The recovery itself reports a refusal. @param {string} name */
const planEmptyDisk = (name) =>
  request("POST /v1/vms/{name}/recover", { name }, { from: "empty" }).then(
    ({ chosen }) => chosen,
    () => null,
  );

/** Asks for the copies of VMs, and offers to continue from them. @type {(title: string, names: string[]) => Promise<void>} */
export async function openRecovery(title, names) {
  // A node or target that does not answer delays each request by seconds.
  const dialog = openWaitingDialog(title, `Looking for the copies of ${count(names.length, "VM")}…`);

  /** @type {Plan[]} */
  const plans = names.map((name) => ({ name }));
  await forEachInParallel(plans, async (plan) => {
    if (!dialog.open) return;
    try {
      plan.view = await request("POST /v1/vms/{name}/recover", { name: plan.name }, {});
      if (plan.view.problem && !plan.view.chosen) plan.empty = await planEmptyDisk(plan.name);
    } catch (error) {
      plan.refusal = failureOf(error);
    }
  });
  if (!dialog.open) return;

  if (plans.some(({ view }) => view?.problem)) {
    dialog.close();
    openChoice(title, plans);
  } else {
    patch(/** @type {Element} */ (dialog.querySelector(".body")), h("ul.changes", plans.map(describe)));
  }
}
