// Long work of all kinds in one list, and the operations and failovers that have ended.

import { actionButton, command } from "../actions.js";
import { ALL_PROJECTS, request } from "../api.js";
import { h } from "../dom.js";
import { duration, rate, sentence } from "../format.js";
import { cancelImport, imports } from "../imports.js";
import { cancellation, progressOf } from "../operations.js";
import { changesOf, hostName, hostWord, isConfined, loadOperations, resource, state, vms } from "../state.js";
import { table } from "../table.js";
import { clause, errorText, eventText, plainSentence, prose, told } from "../text.js";
import { badge, card, header, hint, loaded, moment, nothingYet, progress, vmLink } from "../widgets.js";

const PROGRESS_EVERY_MS = 1000;
/** Rows whose progress is asked for. Each takes a request. */
const ASKED_MAX = 20;

/**
 * @typedef {object} Work
 * @property {string} title
 * @property {string} [id] Tells two rows with one title apart.
 * @property {Content} about
 * @property {Content} [progress]
 * @property {() => Promise<Content>} [ask] Loads the progress.
 * @property {Content} [buttons]
 * @property {Action | false} [cancel]
 * @property {boolean} [hasFailed]
 */

const titleOf = (/** @type {Api["OperationView"]} */ { description }) => plainSentence(description);

/** @type {(operation: Api["OperationView"]) => Work} */
const running = (operation) => ({
  title: titleOf(operation),
  id: operation.id,
  about: operation.vm ? vmLink(operation.vm) : h("a", { href: "#/" }, "Overview"),
  ask: async () => progressOf(await request("GET /v1/operations/{operation}", { operation: operation.id })),
  cancel: operation.can_cancel && cancellation(operation),
});

/** @type {(vm: Vm) => Work[]} */
function firstReplicas({ name, options }) {
  const copying = options?.replicas?.filter(({ node, state }) => state === "copying" && node !== options.moving_to);
  return (copying ?? []).map(({ node }) => ({
    title: `First replica of ${name} on ${hostName(node)}`,
    about: vmLink(name),
    async ask() {
      const copy = (await request("GET /v1/vms/{name}/replicas", { name })).find((replica) => replica.node === node);
      return progress(plainSentence(copy?.delay ?? "copying"), copy?.bytes_done, copy?.bytes_total);
    },
  }));
}

/** @type {(running: import("../imports.js").Import) => Work} */
const imported = ({ name, status }) => ({
  title: `Import of ${name}`,
  about: h("a", { href: "#/images" }, "Images"),
  progress: status.failure
    ? h("p.banner.bad", prose(sentence(status.failure)))
    : progress(status.step, status.bytes_done, status.bytes_total),
  hasFailed: Boolean(status.failure),
  cancel: {
    command: command("image", "list"),
    run: () => cancelImport(name),
    done: `The import of ${name} has ended.`,
    project: ALL_PROJECTS,
  },
});

/** @type {Record<string, string>} */
const REASONS = {
  guest: "a guest reads it",
  vm: "a VM waits",
  operator: "requested",
  copy: "redundant copy",
  prefetch: "ahead of need",
};

/** @type {(node: number, transfer: Api["QueuedView"]) => Work} */
function transfer(node, { image: name, state, priority, failure, ...now }) {
  const title = `Transfer of ${name} to ${hostName(node)}`;
  /** @type {(verb: string, run: Action["run"], done: string) => Action} */
  const order = (verb, run, done) => ({
    command: command("transfer", verb, name, "--host", hostWord(node)),
    run,
    done: `The transfer of ${name} is ${done}.`,
  });
  const resume = order("resume", () => request("POST /v1/transfers/{name}/resume", { name, node }), "resumed");
  const pause = order("pause", () => request("POST /v1/transfers/{name}/pause", { name, node }), "paused");
  const cancel = order("cancel", () => request("POST /v1/transfers/{name}/cancel", { name, node }), "cancelled");
  const details = [
    REASONS[priority],
    now.holders.length > 0 && `from ${now.holders.map(hostName).join(", ")}`,
    state === "running" && rate(now.bytes_per_s),
    now.eta_ms != null && `${duration(now.eta_ms)} left`,
    failure && plainSentence(failure),
  ];
  return {
    title,
    about: h("a", { href: "#/images" }, "Images"),
    progress: [progress(state, now.bytes_done, now.bytes_total), hint(details.filter(Boolean).join(" · "))],
    buttons: ["paused", "failed"].includes(state)
      ? actionButton("Resume", title, resume)
      : actionButton("Pause", title, pause),
    cancel: priority === "operator" && cancel,
  };
}

/** Returns the work that follows from the data which all pages have. */
const knownWork = () => [
  ...(imports.value ?? []).map(imported),
  ...(state.operations.value ?? []).map(running),
  ...vms().flatMap(firstReplicas),
];

const keyOf = (/** @type {Work} */ work) => work.id ?? work.title;

/** @typedef {{ key: string, title: string, note: Content, result: string, by: string, begunAt: number, tookMs?: number }} Ended */

/** @type {(operation: Api["OperationView"]) => Ended} */
const endedOperation = (operation) => ({
  key: operation.id,
  title: titleOf(operation),
  note: operation.failure && told(operation.failure.message),
  result: operation.state,
  by: operation.by,
  begunAt: operation.begun_at,
  tookMs: (operation.ended_at ?? 0) - operation.begun_at,
});

/** @type {(event: Api["EventView"]) => Ended} */
function endedFailover(event) {
  const lostHost = event.failover?.from;
  const from = lostHost == null ? "" : ` from ${hostName(lostHost)}`;
  return {
    key: `event ${event.number}`,
    title: `Failover of ${event.vm ?? "a volume"}${from} to ${hostName(event.node ?? 0)}`,
    note: eventText(event),
    result: "succeeded",
    by: lostHost == null ? event.by : "HA",
    begunAt: event.at,
  };
}

/**
 * Returns the operations that have ended and the failovers, the newest first. A failover is one change of the state, so
 * the cluster records it as an event.
 * @param {Api["OperationView"][]} operations
 */
function endedWork(operations) {
  const failovers = state.events.filter(({ kind }) => kind === "failed over");
  const ended = operations.filter((operation) => operation.state !== "running").toReversed();
  return [...ended.map(endedOperation), ...failovers.map(endedFailover)].sort((a, b) => b.begunAt - a.begunAt);
}

const endedTable = () =>
  table({
    name: "operations",
    key: (/** @type {Ended} */ row) => row.key,
    empty: () => "No operation has ended yet.",
    columns: [
      ["Operation", (row) => row.title, (row) => [row.title, row.note && hint(row.note)]],
      ["Result", (row) => row.result, (row) => badge(row.result)],
      ["By", (row) => row.by, (row) => clause(row.by)],
      ["Begun", (row) => row.begunAt, (row) => moment(row.begunAt)],
      ["Took", (row) => row.tookMs, (row) => (row.tookMs == null ? null : duration(row.tookMs))],
    ],
  });

export const runningCount = () => knownWork().length;

/** @type {Page} */
export function operationsPage(signal) {
  const transfers = isConfined()
    ? { value: [] }
    : resource(() => request("GET /v1/transfers"), signal, { follows: changesOf("transfers") });
  async function askAll() {
    const asked = knownWork()
      .filter((work) => work.ask)
      .slice(0, ASKED_MAX);
    return new Map(
      await Promise.all(
        asked.map(
          async (work) =>
            /** @type {const} */ ([keyOf(work), await work.ask?.().catch((error) => hint(errorText(error)))]),
        ),
      ),
    );
  }
  const answers = resource(askAll, signal, { afterMs: () => PROGRESS_EVERY_MS });
  const recent = resource(() => loadOperations(false), signal, { on: /^state$/ });
  const ended = endedTable();
  const silent = () => (transfers.value ?? []).filter((host) => host.silent).map((host) => hostName(host.node));
  const list = table({
    name: "operations in progress",
    key: keyOf,
    empty: () => nothingYet("good", "Nothing is in progress."),
    columns: [
      ["Operation", (work) => work.title],
      ["See", (work) => work.title, (work) => work.about],
      [
        "Progress",
        (work) => work.title,
        (work) => work.progress ?? answers.value?.get(keyOf(work)) ?? progress("in progress"),
      ],
      [
        "Actions",
        null,
        ({ buttons, cancel, title, hasFailed }) => [
          buttons,
          cancel && actionButton(hasFailed ? "Dismiss" : "Cancel", title, cancel),
        ],
      ],
    ],
  });
  return () => [
    header("Operations", command("operation", "list")),
    card(
      "In progress",
      silent().length > 0 && h("p.banner.warn", `Transfers to ${silent().join(", ")} may be missing: no answer.`),
      list([
        ...knownWork(),
        ...(transfers.value ?? []).flatMap((host) => host.transfers.map((queued) => transfer(host.node, queued))),
      ]),
    ),
    card(
      "Recently",
      loaded(recent, (all) => ended(endedWork(all))),
    ),
  ];
}
