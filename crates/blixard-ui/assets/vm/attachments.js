// Snapshots and backups that a running guest has as read-only disks.

import { button, choice, command, confirmButton, openForm } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { bytes } from "../format.js";
import { projectOf, resource, vms } from "../state.js";
import { table } from "../table.js";
import { told } from "../text.js";
import { badge, card, hint, loaded, moment } from "../widgets.js";

const STATUS_EVERY_MS = 2000;

/**
 * Describes the button that attaches a point of a VM. `words` name the point on the command line.
 * @type {(owner: string, subject: string, point: Api["AttachPoint"], words: string[]) => Content}
 */
export function attachButton(owner, subject, point, words) {
  const project = projectOf(owner);
  function open() {
    const running = vms().filter((vm) => vm.phase === "running" && projectOf(vm.name) === project);
    if (running.length === 0) throw new Error("no VM of this project runs: start one first");
    openForm({
      title: `Attach ${subject}`,
      text: "A running guest gets it as read-only disks, to copy single files. Only what the guest reads is fetched.",
      fields: choice(
        "To the guest of",
        "name",
        running.map((vm) => vm.name),
        owner,
      ),
      submit: "Attach",
      plan: ({ name }) => ({
        command: command("backup", "attach", words, "--to", name),
        run: () => request("POST /v1/vms/{name}/attachments", { name }, point),
        done: `It is being attached. The tab Disks of ${name} has its paths.`,
      }),
    });
  }
  return button("Attach", open, { subject, project });
}

/** @type {(name: string, view: Api["AttachmentView"]) => Content} */
function detachButton(name, { id: point, snapshot }) {
  return confirmButton("Detach", snapshot ?? `backup ${point.slice(0, 8)}`, "Unmount it in the guest first.", {
    command: command("backup", "detach", point, "--from", name),
    run: () => request("DELETE /v1/vms/{name}/attachments/{point}", { name, point }),
    done: "It is being detached.",
  });
}

/** Returns a function that describes what a guest has attached. @type {(signal: AbortSignal, name: string) => () => Content} */
export function attachmentsCard(signal, name) {
  // The VM's node is asked only if there is something to tell.
  const hasAny = () => Boolean(vms().find((vm) => vm.name === name)?.options?.attachments?.length);
  const load = async () => (hasAny() ? request("GET /v1/vms/{name}/attachments", { name }) : []);
  /** @type {Resource<Api["AttachmentView"][]> | undefined} */
  let attachments;
  const list = table({
    name: "attachments",
    key: (/** @type {Api["AttachmentView"]} */ attachment) => attachment.id,
    empty: () => "Asking its host…",
    columns: [
      [
        "Of",
        (attachment) => attachment.vm,
        (attachment) => [attachment.vm, hint(attachment.snapshot ?? attachment.target)],
      ],
      ["Made", (attachment) => attachment.created_at, (attachment) => moment(attachment.created_at)],
      [
        "State",
        (attachment) => attachment.state,
        (attachment) => [badge(attachment.state), attachment.failure && hint(told(attachment.failure))],
      ],
      ["In a Linux guest", null, (attachment) => attachment.disks.map((disk) => h("div", h("code", disk.path)))],
      ["Fetched", (attachment) => attachment.fetched_bytes, (attachment) => bytes(attachment.fetched_bytes)],
      ["Actions", null, (attachment) => detachButton(name, attachment)],
    ],
  });
  return () => {
    if (!hasAny()) return null;
    attachments ??= resource(load, signal, { on: /^state$/, afterMs: () => STATUS_EVERY_MS });
    return card("Attached snapshots and backups", loaded(attachments, list));
  };
}
