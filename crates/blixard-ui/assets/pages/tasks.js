// Long work of all kinds in one list.

import { actionButton, command } from "../actions.js";
import { ALL_PROJECTS, request } from "../api.js";
import { h } from "../dom.js";
import { duration, rate, sentence } from "../format.js";
import { cancelImport, imports } from "../imports.js";
import { cancellation, progressOf } from "../operations.js";
import {
  changesOf,
  hostName,
  hostWord,
  isConfined,
  loadOperations,
  resource,
  state,
  vms,
  withHostNames,
} from "../state.js";
import { table } from "../table.js";
import { badge, card, header, hint, loaded, moment, nothingYet, progress, vmLink } from "../widgets.js";

const PROGRESS_EVERY_MS = 1000;
/** Tasks whose progress is asked for. Each takes a request. */
const ASKED_MAX = 20;

/**
 * @typedef {object} Task
 * @property {string} title
 * @property {string} [id] Tells two tasks with one title apart.
 * @property {Content} about
 * @property {Content} [progress]
 * @property {() => Promise<Content>} [ask] Loads the progress.
 * @property {Content} [buttons]
 * @property {Action | false} [cancel]
 * @property {boolean} [hasFailed]
 */

const titleOf = (/** @type {Api["OperationView"]} */ { description }) => withHostNames(sentence(description));

/** @type {(operation: Api["OperationView"]) => Task} */
const running = (operation) => ({
  title: titleOf(operation),
  id: operation.id,
  about: operation.vm ? vmLink(operation.vm) : h("a", { href: "#/" }, "Overview"),
  ask: async () => progressOf(await request("GET /v1/operations/{operation}", { operation: operation.id })),
  cancel: operation.can_cancel && cancellation(operation),
});

/** @type {(vm: Vm) => Task[]} */
function firstReplicas({ name, options }) {
  const copying = options?.replicas?.filter(({ node, state }) => state === "copying" && node !== options.moving_to);
  return (copying ?? []).map(({ node }) => ({
    title: `First replica of ${name} on ${hostName(node)}`,
    about: vmLink(name),
    async ask() {
      const copy = (await request("GET /v1/vms/{name}/replicas", { name })).find((it) => it.node === node);
      return progress(copy?.delay ?? "copying", copy?.bytes_done, copy?.bytes_total);
    },
  }));
}

/** @type {(running: import("../imports.js").Import) => Task} */
const imported = ({ name, status }) => ({
  title: `Import of ${name}`,
  about: h("a", { href: "#/images" }, "Images"),
  progress: status.failure
    ? h("p.banner.bad", sentence(status.failure))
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

/** @type {(node: number, transfer: Api["QueuedView"]) => Task} */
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
    failure,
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

/** Returns the tasks that follow from the data which all pages have. */
const knownTasks = () => [
  ...(imports.value ?? []).map(imported),
  ...(state.operations.value ?? []).map(running),
  ...vms().flatMap(firstReplicas),
];

const keyOf = (/** @type {Task} */ task) => task.id ?? task.title;

const endedTable = () =>
  table({
    name: "operations",
    key: (/** @type {Api["OperationView"]} */ operation) => operation.id,
    empty: () => "No operation has ended yet.",
    columns: [
      ["Operation", titleOf, (it) => [titleOf(it), it.failure && hint(sentence(it.failure.message))]],
      ["Result", (it) => it.state, (it) => badge(it.state)],
      ["By", (it) => withHostNames(it.by)],
      ["Begun", (it) => it.begun_at, (it) => moment(it.begun_at)],
      ["Took", (it) => (it.ended_at ?? 0) - it.begun_at, (it) => duration((it.ended_at ?? 0) - it.begun_at)],
    ],
  });

export const taskCount = () => knownTasks().length;

/** @type {Page} */
export function tasksPage(signal) {
  const transfers = isConfined()
    ? { value: [] }
    : resource(() => request("GET /v1/transfers"), signal, { follows: changesOf("transfers") });
  async function askAll() {
    const asked = knownTasks()
      .filter((task) => task.ask)
      .slice(0, ASKED_MAX);
    return new Map(
      await Promise.all(
        asked.map(
          async (task) =>
            /** @type {const} */ ([keyOf(task), await task.ask?.().catch((error) => hint(error.message))]),
        ),
      ),
    );
  }
  const answers = resource(askAll, signal, { afterMs: () => PROGRESS_EVERY_MS });
  const recent = resource(() => loadOperations(false), signal, { on: /^state$/ });
  const ended = endedTable();
  const silent = () => (transfers.value ?? []).filter((it) => it.silent).map((it) => hostName(it.node));
  const list = table({
    name: "tasks",
    key: keyOf,
    empty: () => nothingYet("good", "Nothing is in progress."),
    columns: [
      ["Task", (task) => task.title],
      ["See", (task) => task.title, (task) => task.about],
      [
        "Progress",
        (task) => task.title,
        (task) => task.progress ?? answers.value?.get(keyOf(task)) ?? progress("in progress"),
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
    header("Tasks", command("operation", "list")),
    card(
      "In progress",
      silent().length > 0 && h("p.banner.warn", `Transfers to ${silent().join(", ")} may be missing: no answer.`),
      list([
        ...knownTasks(),
        ...(transfers.value ?? []).flatMap((it) => it.transfers.map((queued) => transfer(it.node, queued))),
      ]),
    ),
    card(
      "Recently",
      loaded(recent, (all) => ended(all.filter(({ state }) => state !== "running").toReversed())),
    ),
  ];
}
