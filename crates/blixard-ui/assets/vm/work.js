// Changes of VMs that take several requests, and waits for their ends.

import { command, notify } from "../actions.js";
import { failureOf, request } from "../api.js";
import { sentence } from "../format.js";
import { pause, reloadAll } from "../state.js";
import { progress } from "../widgets.js";

const POLL_MS = 500;
/** Requests in a row that may fail during a wait, as they do while a leader is elected. */
const FAILURES_MAX = 20;

/** Repeats a check until it returns a value. @type {<T>(check: () => Promise<T | false | null | undefined>) => Promise<T>} */
export async function until(check) {
  for (let failures = 0; ; await pause(POLL_MS)) {
    try {
      const result = await check();
      if (result) return result;
      failures = 0;
    } catch (error) {
      if (!["unavailable", "no_leader"].includes(failureOf(error).kind ?? "") || ++failures > FAILURES_MAX) throw error;
    }
  }
}

/** Waits for the end of a job, and throws its failure. @type {(job: Api["JobView"], step: string, say?: (content: Content) => void) => Promise<void>} */
export async function awaitJob({ job, vm: name }, step, say) {
  const { failure } = await until(async () => {
    const points = await request("GET /v1/vms/{name}/points", { name });
    if (!points.jobs.includes(job)) return points.ended.find(({ id }) => id === job) ?? { failure: null };
    const now = say && (await request("GET /v1/vms/{name}/progress", { name }).catch(() => null));
    if (now?.job === job) say?.(progress(now.delay ?? step, now.bytes_done, now.bytes_total));
  });
  if (failure) throw new Error(`${step} has failed: ${failure}`);
}

/** Shows the result of work that continues after its form is closed. @type {(work: Promise<unknown>, done: string, command: string) => void} */
export function announce(work, done, line) {
  const failed = (/** @type {Failure} */ error) => notify(sentence(error.message), line, true);
  work.then(() => notify(done, line, false), failed).finally(reloadAll);
}

/** Returns a VM whose host answers. A restore that waited for the host would replace its disk much later. @param {string} name */
async function reachable(name) {
  const vm = await request("GET /v1/vms/{name}", { name });
  if (vm.unknown_since == null) return vm;
  throw new Error(`the host of VM ${name} does not answer: start that host, fail the VM over, or restore a new VM`);
}

/**
 * Replaces the disk of a VM. A running guest is shut down before, and started again after a success.
 * @type {(vm: Vm | undefined, begin: () => Promise<Api["JobView"]>, say: (content: Content) => void) => Promise<void>}
 */
export async function restore(vm, begin, say) {
  const name = vm?.desired.power === "on" ? vm.name : null;
  if (name) {
    await reachable(name);
    say(progress("shutting the guest down"));
    await request("POST /v1/vms/{name}/stop", { name }, {});
    await until(async () => ["stopped", "failed"].includes((await reachable(name)).phase));
  }
  await awaitJob(await begin(), "the restore", say);
  if (name) await request("POST /v1/vms/{name}/start", { name });
}

/** Gives a running guest its changed devices. Returns why it does not have them, or not its new size. @param {Vm | null | undefined} vm */
export async function adjust(vm) {
  if (vm?.phase !== "running") return {};
  const failed = (/** @type {Failure} */ error) => ({ failure: error.message, not_resized: error.message });
  return request("POST /v1/vms/{name}/adjust", { name: vm.name }).then((it) => ({ failure: null, ...it }), failed);
}

/** Changes the definition of a VM, unless another user does so at the same time. @type {(name: string, change: (definition: Definition) => void) => Promise<Api["DefinedView"]>} */
export async function redefine(name, change) {
  const { definition, id, revision } = await request("GET /v1/definitions/{name}", { name });
  change(definition);
  return request("PUT /v1/definitions/{name}", { name }, { definition, id, revision });
}

/** Returns the command of a restore, between those that stop and start a running VM. @type {(vm: Vm | undefined, line: string) => string} */
export const restoreCommand = (vm, line) =>
  vm?.desired.power === "on"
    ? [command("vm", "stop", vm.name), line, command("vm", "start", vm.name)].join(" && ")
    : line;
