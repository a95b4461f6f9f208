// The forms that create, change and move a volume.

import { choice, command, field, flag, openForm } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { SIZE, quantityField, sizeOf } from "../pickers/quantity.js";
import { choicesWithHosts, loadPools, poolChoices, replicaWarnings } from "../pickers/resources.js";
import { NAME, imageNameIn, inProject, loadOwnProjects, projectChoice } from "../projects.js";
import { projectOf } from "../state.js";
import { attachVolume } from "../vm/work.js";

/** @typedef {Api["VolumeView"]} Volume */

const REPLICAS = { type: "number", min: 0, placeholder: "0" };

/** @type {(pools: Api["PoolView"][], pool: string, replicas: string | number) => Content} */
const replicaNotes = (pools, pool, replicas) =>
  replicaWarnings(pools, pool, Number(replicas)).map((warning) => h("p.banner.warn", warning));

/** @param {string} [vm] VM that gets the new volume. */
export async function openCreateForm(vm) {
  const [listed, pools, projects] = await Promise.all([request("GET /v1/images"), loadPools(), loadOwnProjects()]);
  const images = listed.flatMap(({ name, manifest }) => ("disk" in manifest ? [name] : []));
  openForm({
    title: vm ? `Add a volume to ${vm}` : "Create a volume",
    manual: "disks.md",
    fields: [
      field("Name", "volume", { required: true, ...NAME }),
      !vm && projectChoice(projects),
      quantityField("Size", "size", SIZE, { required: true, value: "10G" }),
      choice("Pool", "pool", poolChoices(pools)),
      field("Replicas on other hosts", "replicas", REPLICAS),
      choice("Content", "image", [["", "empty"], ...images]),
    ],
    submit: "Create",
    plan({ volume: name, project, size, replicas, pool, image }) {
      const volume = inProject(name, vm ? projectOf(vm) : project);
      const body = { size, replicas: Number(replicas), pool: pool || undefined, only_new: true };
      /** @param {boolean} isDryRun */
      async function put(isDryRun) {
        const content = image ? await imageNameIn(projectOf(volume), image, listed) : undefined;
        await request("PUT /v1/volumes/{volume}", { volume }, { ...body, image: content, dry_run: isDryRun });
      }
      const flags = [flag("--size", size), flag("--replicas", replicas), flag("--pool", pool), flag("--image", image)];
      const line = command("volume", "create", volume || "NAME", flags);
      return {
        command: vm ? `${line} && ${command("volume", "attach", volume || "NAME", vm)}` : line,
        notes: replicaNotes(pools, pool, replicas),
        check: () => put(true).then(() => null),
        run: () => put(false).then(() => vm && attachVolume(volume, vm)),
        done: `Volume ${volume} is created.`,
      };
    },
  });
}

/** @param {Volume} view */
export async function openChangeForm({ name: volume, size_mib, replicas, pool }) {
  const pools = await loadPools();
  openForm({
    title: `Change ${volume}`,
    text: "A volume only grows. Its guest has to grow the file system.",
    fields: [
      quantityField("Size", "size", SIZE, { required: true, value: sizeOf(size_mib) }),
      field("Replicas on other hosts", "replicas", { ...REPLICAS, value: replicas }),
    ],
    submit: "Save",
    plan: ({ size, replicas }) => ({
      command: command("volume", "set", volume, flag("--size", size), "--replicas", Number(replicas)),
      notes: replicaNotes(pools, pool?.name ?? "", replicas),
      run: () => request("PUT /v1/volumes/{volume}", { volume }, { size, replicas: Number(replicas) }),
      done: `Volume ${volume} is changed.`,
    }),
  });
}

/** @param {Volume} view */
export async function openMoveForm({ name: volume, node, pool: present, replicas }) {
  const pools = await loadPools();
  const isOnItsHost = (/** @type {string[]} */ [name]) =>
    pools.some((pool) => pool.name === name && (node ?? pool.node) === pool.node);
  openForm({
    title: `Move ${volume} to another pool`,
    manual: "pools.md",
    text: "Its guest keeps running. Its replicas follow.",
    fields: choice("Pool", "pool", choicesWithHosts(pools).filter(isOnItsHost), present?.name),
    submit: "Move",
    plan: ({ pool }) => ({
      command: command("volume", "move", volume, "--pool", pool),
      notes: replicaNotes(pools, pool, replicas),
      run: () => request("PUT /v1/volumes/{volume}", { volume }, { pool }),
      done: `Volume ${volume} moves to pool ${pool}.`,
    }),
  });
}
