// Images and their copies.

import { button, choice, command, confirmButton, flag, openForm } from "../actions.js";
import { ALL_PROJECTS, request } from "../api.js";
import { h } from "../dom.js";
import { bytes, count } from "../format.js";
import { imports, openImportForm } from "../imports.js";
import { until } from "../operations.js";
import { hostName, hostWord, isConfined, may, resource, state } from "../state.js";
import { table } from "../table.js";
import { messageOfField } from "../text.js";
import { openCreateForm } from "../vm/form.js";
import {
  card,
  header,
  hint,
  hostChoices,
  hostLink,
  loaded,
  moment,
  nothingYet,
  progress,
  someVms,
} from "../widgets.js";

/** @typedef {Api["ImageView"]} Image */

/** @param {Image} image */
function kindText({ boot_mode, kind, architecture, is_container }) {
  const text = is_container ? "container" : boot_mode?.cdrom ? "CD" : kind;
  return architecture === "amd64" ? text : `${text} for ${architecture}`;
}

/** @param {Image} image */
function copies({ holders, wanted, unreachable }) {
  /** @type {(node: number, tone: string, note: string) => Content} */
  const copy = (node, tone, note) => hostLink(node, `badge ${tone}`, hostName(node) + note);
  return h(
    "span.tags",
    holders.map((node) => (unreachable?.includes(node) ? copy(node, "bad", ", unreachable") : copy(node, "good", ""))),
    wanted.map((node) => !holders.includes(node) && copy(node, "warn", ", fetching")),
  );
}

/** @type {(name: string, node: number, say: (content: Content) => void) => Promise<void>} */
async function verify(name, node, say) {
  await request("POST /v1/images/{name}/verify", { name, node });
  const { state, failure } = await until(async () => {
    const now = await request("GET /v1/images/{name}/verify", { name, node });
    say(progress("reading", now.bytes_done, now.bytes_total));
    return now.state !== "running" && now;
  });
  if (state !== "sound")
    throw new Error(
      failure ? messageOfField(failure) : "the copy is damaged; its host fetches the damaged parts again",
    );
}

/** @param {Image} image */
function openCopyForm({ name, holders }) {
  /** Text, requests and result of each verb. @type {Record<string, [string, (node: number, say: (content: Content) => void) => Promise<unknown>, string]>} */
  const verbs = {
    fetch: ["Copy it there", (node) => request("POST /v1/images/{name}/fetch", { name, node }), "gets"],
    pin: [
      "Copy it there, and never evict it",
      (node) => request("POST /v1/images/{name}/pin", { name, node }),
      "keeps",
    ],
    unpin: ["Allow its eviction again", (node) => request("POST /v1/images/{name}/unpin", { name, node }), "may evict"],
    verify: ["Verify its copy", (node, say) => verify(name, node, say), "has a sound copy of"],
  };
  openForm({
    title: `Copies of ${name}`,
    fields: [
      choice("Host", "node", hostChoices(), hostChoices(({ id }) => !holders.includes(id))[0]?.[0]),
      choice(
        "Action",
        "verb",
        Object.entries(verbs).map(([verb, [text]]) => [verb, text]),
      ),
    ],
    submit: "Apply",
    plan: ({ node, verb }) => ({
      command: command("image", verb, name, "--host", hostWord(node)),
      run: (say) => verbs[verb][1](Number(node), say),
      done: `Host ${hostName(Number(node))} ${verbs[verb][2]} image ${name}.`,
    }),
  });
}

/** @param {Image} image */
function buttons(image) {
  const { name, projects } = image;
  const project = may("operator") ? undefined : projects?.find((owner) => may("operator", owner));
  const loss = project ? `Project ${project} loses the image.` : "This deletes the image from all hosts.";
  return [
    button("Create VM", () => openCreateForm(name), { subject: `from ${name}`, project: ALL_PROJECTS }),
    !isConfined() && button("Copies", () => openCopyForm(image), { subject: `of ${name}` }),
    confirmButton("Delete", name, `${loss} It cannot be undone.`, {
      command: command("image", "delete", name, flag("--project", project)),
      run: () => request("DELETE /v1/images/{name}", { name }, undefined, project),
      done: `Image ${name} is deleted.`,
      project,
    }),
  ];
}

/** @param {boolean} isMain */
export const importButton = (isMain) =>
  button("Add image", openImportForm, {
    project: ALL_PROJECTS,
    kind: isMain && "primary",
    picture: "add",
    title: command("image", "search"),
  });

/** @type {Page} */
export function imagesPage(signal) {
  const images = resource(() => request("GET /v1/images"), signal, { on: /^(image |node |vm (created|deleted))/ });
  const list = table({
    name: "images",
    key: (/** @type {Image} */ image) => image.id,
    empty: () =>
      nothingYet(
        "image",
        "The cluster has no images yet. Take one from the catalog, a URL, a registry or a file.",
        importButton(false),
      ),
    hasFilter: true,
    order: "Name",
    columns: [
      [
        "Name",
        (image) => image.name,
        (image) => [h("span.name", image.name), hint([kindText(image), ...(image.projects ?? [])].join(" · "))],
      ],
      ["Size", (image) => image.bytes, (image) => h("span.whole", bytes(image.bytes))],
      ["Copies", (image) => image.holders.length, copies],
      ["Used by", (image) => image.used_by.length, (image) => someVms(image.used_by)],
      ["Added", (image) => image.added_at, (image) => moment(image.added_at)],
      ["Actions", null, buttons],
    ],
  });
  return () => {
    const [wanted, running] = [
      state.cluster.value?.settings.copies,
      imports.value?.filter(({ status }) => !status.failure) ?? [],
    ];
    return [
      header("Images", command("image", "list"), importButton(true)),
      running.length > 0 &&
        card(
          "On their way",
          running.map(({ name, status }) => progress(`${name}: ${status.step}`, status.bytes_done, status.bytes_total)),
        ),
      card(null, loaded(images, list)),
      wanted && h("p.hint", `The cluster keeps each image on ${count(wanted, "host")}, if it has as many.`),
    ];
  };
}
