// Long work of all kinds in one list.

import { actionButton, command } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { sentence } from "../format.js";
import { cancelImport, imports } from "../imports.js";
import { changesOf, hostName, resource, state, vms } from "../state.js";
import { table } from "../table.js";
import { card, header, hint, latestEvents, nodeLink, nothingYet, progress, vmLink } from "../widgets.js";
import { uncordon } from "./host.js";

const PROGRESS_EVERY_MS = 1000;
/** Tasks whose progress is asked for. Each takes a request. */
const ASKED_MAX = 20;
const ENDED = /snapshot|backup|restore|clone|move|migrat|drain|failover|image (added|fetched)/;

/**
 * @typedef {object} Task
 * @property {string} title
 * @property {Content} about
 * @property {Content} [progress]
 * @property {() => Promise<Content>} [ask] Loads the progress.
 * @property {Action | false} [cancel]
 * @property {boolean} [hasFailed]
 */

/** @type {(vm: Vm) => Task[]} */
function tasksOfVm({ name, options }) {
  const about = vmLink(name);
  /** @type {Task[]} */
  const tasks = (options?.jobs ?? []).map((job) => ({
    title: `${sentence(job)} of ${name}`,
    about,
    async ask() {
      const now = await request("GET /v1/vms/{name}/progress", { name });
      return progress(now.delay ?? (now.job ? "working" : "waiting"), now.bytes_done, now.bytes_total);
    },
    cancel: /^(snapshot|backup) /.test(job) && {
      command: command("vm", "cancel", name),
      run: () => request("DELETE /v1/vms/{name}/jobs", { name }),
      done: "It is cancelled.",
    },
  }));
  if (options?.moving_to != null) {
    tasks.push({
      title: `Move of ${name} to ${hostName(options.moving_to)}`,
      about,
      async ask() {
        const now = (await request("GET /v1/vms/{name}/move", { name })).progress;
        return [
          progress(now?.activity ?? "starting", now?.bytes_done, now?.bytes_total),
          now?.warning && hint(now.warning),
        ];
      },
      cancel: {
        command: command("vm", "migrate", name, "--cancel"),
        run: () => request("DELETE /v1/vms/{name}/move", { name }),
        done: `VM ${name} stays on its host.`,
      },
    });
  }
  for (const { node } of options?.replicas?.filter((copy) => copy.state === "copying") ?? []) {
    const ask = async () => {
      const copy = (await request("GET /v1/vms/{name}/replicas", { name })).find((it) => it.node === node);
      return progress(copy?.delay ?? "copying", copy?.bytes_done, copy?.bytes_total);
    };
    if (node !== options?.moving_to) tasks.push({ title: `First replica of ${name} on ${hostName(node)}`, about, ask });
  }
  return tasks;
}

/** @type {(node: number) => Task} */
const drain = (node) => ({
  title: `Drain of ${hostName(node)}`,
  about: nodeLink(node),
  async ask() {
    const { moves } = await request("GET /v1/nodes/{node}/drain", { node });
    const stuck = moves.flatMap(({ name, obstacle }) => (obstacle ? [hint(`${name}: ${obstacle.reason}`)] : []));
    return moves.length ? [progress(`${moves.length} still to move`), stuck.slice(0, 3)] : "The host is empty.";
  },
  cancel: uncordon(node),
});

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
  },
});

/** @type {(node: number, transfer: Api["QueuedView"]) => Task} */
const transfer = (node, { image: name, state, priority, bytes_done, bytes_total }) => ({
  title: `Transfer of ${name} to ${hostName(node)}`,
  about: h("a", { href: "#/transfers" }, "Transfers"),
  progress: progress(state, bytes_done, bytes_total),
  cancel: priority === "operator" && {
    command: command("transfer", "cancel", name, "--node", node),
    run: () => request("POST /v1/transfers/{name}/cancel", { name, node }),
  },
});

/** Returns the tasks that follow from the data which all pages have. */
function knownTasks() {
  const isBusy = (/** @type {Vm} */ { options }) =>
    options?.jobs?.length || options?.moving_to != null || options?.replicas?.length;
  const drains = state.cordons.value?.filter((cordon) => cordon.is_draining) ?? [];
  return [
    ...(imports.value ?? []).map(imported),
    ...drains.map(({ node }) => drain(node)),
    ...vms().filter(isBusy).flatMap(tasksOfVm),
  ];
}

export const taskCount = () => knownTasks().length;

/** @type {Page} */
export function tasksPage(signal) {
  const transfers = resource(() => request("GET /v1/transfers"), signal, { follows: changesOf("transfers") });
  async function askAll() {
    const asked = knownTasks()
      .filter((task) => task.ask)
      .slice(0, ASKED_MAX);
    return new Map(
      await Promise.all(
        asked.map(
          async ({ title, ask }) => /** @type {const} */ ([title, await ask?.().catch((error) => hint(error.message))]),
        ),
      ),
    );
  }
  const answers = resource(askAll, signal, { afterMs: () => PROGRESS_EVERY_MS });
  const list = table({
    name: "tasks",
    key: (/** @type {Task} */ task) => task.title,
    empty: () => nothingYet("good", "Nothing is in progress."),
    columns: [
      ["Task", (task) => task.title],
      ["See", (task) => task.title, (task) => task.about],
      [
        "Progress",
        (task) => task.title,
        (task) => task.progress ?? answers.value?.get(task.title) ?? progress("in progress"),
      ],
      [
        "Actions",
        null,
        ({ cancel, title, hasFailed }) => cancel && actionButton(hasFailed ? "Dismiss" : "Cancel", title, cancel),
      ],
    ],
  });
  return () => [
    header("Tasks", command("events", "-f")),
    card(
      "In progress",
      list([
        ...knownTasks(),
        ...(transfers.value ?? []).flatMap((it) => it.transfers.map((queued) => transfer(it.node, queued))),
      ]),
    ),
    card(
      "Recently",
      latestEvents(
        state.events.filter((event) => ENDED.test(event.kind)),
        15,
      ),
    ),
  ];
}
