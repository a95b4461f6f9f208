// Images and their copies.

import { checkbox, choice, command, confirmButton, openForm } from "../actions.js";
import { call, path } from "../api.js";
import { h } from "../dom.js";
import { bytes, count } from "../format.js";
import { nodes, resource, state } from "../state.js";
import { card, header, joined, loaded, moment, table, vmLink } from "../widgets.js";

/** Most VMs that a row names. */
const NAMES_MAX = 3;

function copies(image) {
  const copy = (node, tone, note) => h("a.badge", { class: tone, href: `#/nodes/${node}` }, `node ${node}${note}`);
  const held = (node) =>
    image.unreachable.includes(node) ? copy(node, "bad", ", unreachable") : copy(node, "good", "");
  const coming = image.wanted.filter((node) => !image.holders.includes(node));
  return h(
    "span.tags",
    image.holders.map(held),
    coming.map((node) => copy(node, "warn", ", fetching")),
  );
}

function openCopyForm({ name, holders }) {
  const options = nodes().map(({ id }) => [id, `node ${id}${holders.includes(id) ? " (has a copy)" : ""}`]);
  openForm({
    title: `Copy ${name} to a node`,
    fields: [
      choice("Node", "node", options, nodes().find(({ id }) => !holders.includes(id))?.id),
      checkbox("Pin it, so that it is never evicted", "pin", false),
    ],
    submit: "Copy",
    plan({ node, pin }) {
      const verb = pin ? "pin" : "fetch";
      const run = () => call("POST", path`/v1/images/${name}/${verb}?node=${node}`);
      return { command: command("image", verb, name, "--node", node), run, done: `Node ${node} gets image ${name}.` };
    },
  });
}

const buttons = (image) => [
  h("button", { "aria-label": `Copy ${image.name} to a node`, onclick: () => openCopyForm(image) }, "Copy"),
  confirmButton("Delete", image.name, "This deletes the image from all nodes. It cannot be undone.", {
    command: command("image", "delete", image.name),
    run: () => call("DELETE", path`/v1/images/${image.name}`),
    done: `Image ${image.name} is deleted.`,
  }),
];

export function imagesPage(signal) {
  const images = resource("/v1/images", signal, { on: /^(image |node |vm (created|deleted))/ });
  const users = ({ used_by: vms }) => (vms.length > NAMES_MAX ? count(vms.length, "VM") : joined(vms.map(vmLink)));
  const list = table({
    name: "images",
    key: (image) => image.id,
    empty: ["The cluster has no images yet. Add one with ", h("code", command("image", "import", "debian")), "."],
    hasFilter: true,
    columns: [
      ["Name", (image) => image.name, (image) => h("span.name", image.name)],
      ["Kind", (image) => image.kind],
      ["Size", (image) => image.bytes, (image) => h("span.whole", bytes(image.bytes))],
      ["Copies", (image) => image.holders.length, copies],
      ["Used by", (image) => image.used_by.length, users],
      ["Added", (image) => image.added_at, (image) => moment(image.added_at)],
      ["Actions", null, buttons],
    ],
  });
  return () => {
    const wanted = state.cluster.value?.settings.copies;
    return [
      header("Images", command("image", "list")),
      card(null, loaded(images, list)),
      wanted && h("p.hint", `The cluster keeps each image on ${count(wanted, "node")}, if it has as many.`),
    ];
  };
}
