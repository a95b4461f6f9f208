// The writes that a lost host had and that never reached a replica. The host saves them as a snapshot when it returns.

import { request } from "../api.js";
import { h } from "../dom.js";
import { resource } from "../state.js";
import { snapshotButtons } from "./disks.js";

/** Start of the name that the cluster gives such a snapshot. */
const PREFIX = "before-failover-";

/** Follows such snapshots of some VMs, by the name of each VM. @type {(signal: AbortSignal, names: () => string[]) => Resource<Map<string, Api["Snapshot"][]>>} */
export function followLastWrites(signal, names) {
  /** @type {(name: string) => Promise<[string, Api["Snapshot"][]]>} */
  async function load(name) {
    // The VM may have been deleted since its failover.
    const points = await request("GET /v1/vms/{name}/points", { name }).catch(() => undefined);
    return [name, points?.snapshots.filter((snapshot) => snapshot.name.startsWith(PREFIX)) ?? []];
  }
  return resource(async () => new Map(await Promise.all(names().map(load))), signal, { on: /^(state$|last writes )/ });
}

/** Describes the ways to get the writes back. @type {(vm: Vm, snapshot: Api["Snapshot"]) => Content} */
export const lastWritesOffer = (vm, snapshot) =>
  h(
    "div.last-writes",
    { key: snapshot.name },
    h(
      "p",
      h("strong", "Its last writes before the failover are saved"),
      ` in the snapshot ${snapshot.name}. Attach the snapshot to copy single files, clone it as a second VM, or restore the whole VM to it.`,
    ),
    h("div.buttons", snapshotButtons(vm, snapshot)),
  );
