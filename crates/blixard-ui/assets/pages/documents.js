// Documents and their keys.

import { command, confirmButton, field, notify, openForm, textField } from "../actions.js";
import { call, path, send } from "../api.js";
import { h } from "../dom.js";
import { bytes, quote, sentence } from "../format.js";
import { changesOf, resource, stream } from "../state.js";
import { card, header, loaded, moment, nodeLink, table } from "../widgets.js";

const valuePath = (name, key) => path`/v1/documents/${name}/value?key=${key}`;

function openCreateForm() {
  const plan = ({ name }) => ({
    command: command("doc", "create", name || "NAME"),
    run: () => call("PUT", path`/v1/documents/${name}`),
    done: `Document ${name} exists.`,
  });
  openForm({ title: "Create a document", fields: field("Name", "name", { required: true }), submit: "Create", plan });
}

export function documentsPage(signal) {
  const documents = resource("/v1/documents", signal, { follows: changesOf("documents") });
  const origin = ({ origin }) => (origin ? `another cluster${origin.write ? "" : ", read-only"}` : "this cluster");
  const list = table({
    name: "documents",
    key: (item) => item.name,
    empty: "No documents.",
    columns: [
      ["Name", (item) => item.name, (item) => h("a.name", { href: `#/documents/${item.name}` }, item.name)],
      ["Keys", (item) => item.keys],
      ["Size", (item) => item.bytes, (item) => bytes(item.bytes)],
      ["Origin", origin, (item) => [origin(item), h("div.hint", item.origin?.failure)]],
    ],
  });
  return () => [
    header("Documents", command("doc", "list"), h("button.primary", { onclick: openCreateForm }, "Create document")),
    card(null, loaded(documents, list)),
  ];
}

function openValueForm(name, key, text) {
  openForm({
    title: key ? `Edit ${key}` : "Add a key",
    fields: [
      field("Key", "key", { required: true, value: key, readonly: Boolean(key) }),
      textField("Value", "value", text, 12),
    ],
    submit: "Save",
    plan(values) {
      // A text field turns each line end into LF.
      const value = text.includes("\r\n") ? values.value.replaceAll(/\r?\n/g, "\r\n") : values.value;
      return {
        command: `printf %s ${quote(value)} | ${command("doc", "set", name, values.key || "KEY", "-")}`,
        run: () => call("PUT", valuePath(name, values.key), value),
        done: `Key ${values.key} is saved.`,
      };
    },
  });
}

async function edit(name, key) {
  try {
    const content = await (await send("GET", valuePath(name, key))).arrayBuffer();
    const text = new TextDecoder("utf-8", { ignoreBOM: true }).decode(content);
    if (/[\0\ufffd]/.test(text)) throw new Error("the value is not text: read it with the command");
    openValueForm(name, key, text);
  } catch (error) {
    notify(sentence(error.message), command("doc", "get", name, key), true);
  }
}

export function documentPage(signal, name) {
  const add = (entries, entry) => (entry.latest ? entries.set(entry.key, entry) : entries);
  const entries = stream(path`/v1/documents/${name}/watch`, signal, () => new Map(), add);
  const present = (entries) =>
    [...entries.keys()]
      .sort()
      .map((key) => entries.get(key))
      .filter((entry) => !entry.deleted);
  const buttons = ({ key }) => [
    h("button", { "aria-label": `Edit ${key}`, onclick: () => edit(name, key) }, "Edit"),
    confirmButton("Delete", key, "This deletes the key on all nodes. It cannot be undone.", {
      command: command("doc", "delete", name, key),
      run: () => call("DELETE", valuePath(name, key)),
      done: `Key ${key} is deleted.`,
    }),
  ];
  const list = table({
    name: "keys",
    key: (entry) => entry.key,
    empty: "The document has no keys.",
    hasFilter: true,
    columns: [
      ["Key", (entry) => entry.key, (entry) => h("span.name", entry.key)],
      ["Size", (entry) => entry.bytes, (entry) => bytes(entry.bytes)],
      ["Written", (entry) => entry.written_at, (entry) => moment(entry.written_at)],
      ["By", (entry) => entry.node, (entry) => nodeLink(entry.node)],
      ["Actions", null, buttons],
    ],
  });
  const addKey = h("button.primary", { onclick: () => openValueForm(name, "", "") }, "Add key");
  return () => [
    header(`Document ${name}`, command("doc", "ls", name), addKey),
    card(
      null,
      loaded(entries, (entries) => list(present(entries))),
    ),
  ];
}
