// Pools: the folders of hosts in which disks live.

import { button, checkbox, choice, command, field, openForm } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { mebibytes } from "../format.js";
import { hostName, hostWord, resource } from "../state.js";
import { table } from "../table.js";
import { told } from "../text.js";
import { card, header, hint, hostChoices, loaded, meter, nodeLink } from "../widgets.js";

/** @typedef {Api["PoolView"]} Pool */

function openPoolForm() {
  openForm({
    title: "Add a pool",
    manual: "pools.md",
    text: "Its file system must be mounted. Pools of one name on several hosts take each other's replicas.",
    fields: [
      field("Name", "pool", { required: true, placeholder: "fast" }),
      choice("Host", "host", hostChoices()),
      field("Folder", "path", { required: true, placeholder: "/mnt/nvme/blixard" }),
    ],
    submit: "Add",
    plan({ pool, host, path }) {
      const node = Number(host);
      const put = (/** @type {boolean} */ dry_run) =>
        request("PUT /v1/pools/{pool}", { pool, node }, { path, dry_run });
      return {
        command: command("pool", "add", pool || "NAME", path || "FOLDER", "--host", hostWord(node)),
        check: () => put(true).then(() => null),
        run: () => put(false),
        done: `Host ${hostName(node)} has pool ${pool}.`,
        warning: ({ warning }) => warning && [`Host ${hostName(node)} has pool ${pool}. `, told(warning)],
      };
    },
  });
}

/** @param {Pool} view */
function openRemoveForm({ name: pool, node, problem }) {
  openForm({
    title: `Remove pool ${pool} from ${hostName(node)}?`,
    text: "No file is deleted.",
    fields: problem && checkbox("Give up the disks in it, because its file system is gone for good", "force"),
    submit: "Remove",
    isDestructive: true,
    plan: ({ force }) => ({
      command: command("pool", "remove", pool, "--host", hostWord(node), force && "--force"),
      run: () => request("DELETE /v1/pools/{pool}", { pool, node, force: Boolean(force) }),
      done: `Pool ${pool} is removed.`,
    }),
  });
}

/** @param {Pool} pool */
const subjectOf = ({ name, node }) => `${name} of ${hostName(node)}`;

/** @param {Pool} pool */
function reservation(pool) {
  const text = `${mebibytes(pool.reserved_mib)} of ${mebibytes(pool.allocatable_mib)}`;
  return meter(`Reserved in ${subjectOf(pool)}`, pool.reserved_mib, pool.allocatable_mib, text);
}

/** @param {Pool} pool */
const condition = ({ problem }) =>
  problem ? [h("span.badge.bad", "unavailable"), hint(told(problem))] : h("span.badge.good", "ok");

/** @param {Pool} pool */
const buttons = (pool) =>
  pool.path && button("Remove", () => openRemoveForm(pool), { subject: subjectOf(pool), role: "admin", kind: "risky" });

export const poolButton = () => button("Add pool", openPoolForm, { role: "admin", kind: "primary", picture: "add" });

/** @type {Page} */
export function poolsPage(signal) {
  const pools = resource(() => request("GET /v1/pools"), signal, { on: /^state$/ });
  const list = table({
    name: "pools",
    key: (/** @type {Pool} */ pool) => `${pool.node}/${pool.name}`,
    empty: () => "No host keeps disks.",
    hasFilter: true,
    order: "Name",
    columns: [
      ["Name", (pool) => pool.name, (pool) => h("span.name", pool.name)],
      ["Host", (pool) => hostName(pool.node), (pool) => nodeLink(pool.node)],
      ["State", (pool) => pool.problem ?? "", condition],
      ["Reserved", (pool) => pool.reserved_mib, reservation],
      ["Free", (pool) => pool.free_mib, (pool) => pool.free_mib != null && mebibytes(pool.free_mib)],
      ["Folder", (pool) => pool.path ?? "data directory"],
      ["Actions", null, buttons],
    ],
  });
  return () => [header("Pools", command("pool", "list"), poolButton()), card(null, loaded(pools, list))];
}
