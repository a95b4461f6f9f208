// Begins and follows operations. The cluster takes all their steps, so the page may be closed at any time.

import { command, notify } from "./actions.js";
import { ALL_PROJECTS, failure, failureOf, needsUpgrade, request } from "./api.js";
import { pause, projectOf, reloadAll } from "./state.js";
import { clause, errorText, messageOfField, plainSentence, told } from "./text.js";
import { hint, progress } from "./widgets.js";

const POLL_MS = 500;
/** Requests in a row that may fail during a wait, as they do while a leader is elected. */
const FAILURES_MAX = 20;

/** Describes the progress of an operation that runs. @param {Api["OperationView"]} operation */
export function progressOf({ progress: now }) {
  const problem = now?.obstacle ?? now?.warning;
  return [
    progress(plainSentence(now?.step ?? "ending"), now?.bytes_done, now?.bytes_total),
    problem && hint(told(problem)),
  ];
}

/**
 * Repeats a request until it has a result, also through an election.
 * @template T
 * @param {() => Promise<T | false>} check
 */
export async function until(check) {
  for (let failures = 0; ; await pause(POLL_MS)) {
    try {
      const result = await check();
      if (result) return result;
      failures = 0;
    } catch (error) {
      if (needsUpgrade(error))
        throw new Error("it has begun, but the page can follow it only after the cluster's upgrade", { cause: error });
      const mayPass = ["unavailable", "no_leader"].includes(failureOf(error).kind ?? "");
      if (!mayPass || ++failures > FAILURES_MAX) throw error;
    }
  }
}

/** Waits for the end of an operation, and throws its failure. @type {(id: string, say?: (content: Content) => void) => Promise<void>} */
export async function awaitOperation(id, say) {
  const operation = await until(async () => {
    const now = await request("GET /v1/operations/{operation}", { operation: id });
    if (now.state !== "running") return now;
    say?.(progressOf(now));
    return false;
  });
  if (operation.failure) {
    const { code, message } = operation.failure;
    throw failure({ code, message: messageOfField(`the ${operation.description} has failed: ${message}`) });
  }
}

/** Begins an operation, and waits for its end. @type {(body: Api["BeginOperation"], say: (content: Content) => void, project?: string) => Promise<void>} */
export async function runOperation(body, say, project) {
  const { id } = await request("POST /v1/operations", {}, body, project);
  await awaitOperation(id, say);
}

/** Shows the result of an operation that continues after its form is closed. @type {(id: string, done: string, command: string) => void} */
export function announce(id, done, line) {
  const failed = (/** @type {Failure} */ error) => notify(errorText(error), line, "bad");
  awaitOperation(id)
    .then(() => notify(done, line, "good"), failed)
    .finally(reloadAll);
}

/** @type {(operation: Api["OperationView"]) => Action} */
export const cancellation = ({ id, kind, description, vm }) => ({
  command: command("operation", "cancel", id),
  run: () => request("POST /v1/operations/{operation}/cancel", { operation: id }),
  done: ["The ", clause(description), " is cancelled."],
  role: kind === "drain" ? "admin" : "operator",
  project: vm ? projectOf(vm) : ALL_PROJECTS,
});
