// Documents and their keys.
// @ts-nocheck

import { button, command, confirmButton, field, notify, openForm, textField } from "../actions.js";
import { request, send, url } from "../api.js";
import { h } from "../dom.js";
import { bytes, quote } from "../format.js";
import { changesOf, resource, stream } from "../state.js";
import { table } from "../table.js";
import { errorText, told } from "../text.js";
import { card, header, hint, loaded, moment, nodeLink } from "../widgets.js";

function openCreateForm() {
  const plan = ({ name }) => ({
    command: command("doc", "create", name || "NAME"),
    run: () => request("PUT /v1/documents/{document}", { document: name }),
    done: `Document ${name} exists.`,
  });
  openForm({ title: "Create a document", fields: field("Name", "name", { required: true }), submit: "Create", plan });
}

export function documentsPage(signal) {
  const documents = resource(() => request("GET /v1/documents"), signal, { follows: changesOf("documents") });
  const origin = ({ origin }) => (origin ? `another cluster${origin.write ? "" : ", read-only"}` : "this cluster");
  const list = table({
    name: "documents",
    key: (item) => item.name,
    empty: () => "No documents.",
    columns: [
      ["Name", (item) => item.name, (item) => h("a.name", { href: `#/documents/${item.name}` }, item.name)],
      ["Keys", (item) => item.keys],
      ["Size", (item) => item.bytes, (item) => bytes(item.bytes)],
      ["Origin", origin, (item) => [origin(item), item.origin?.failure && hint(told(item.origin.failure))]],
    ],
  });
  return () => [
    header(
      "Documents",
      command("doc", "list"),
      button("Create document", openCreateForm, { kind: "primary", picture: "add", worksAlone: true }),
    ),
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
        run: () => request("PUT /v1/documents/{document}/value", { document: name, key: values.key }, value),
        done: `Key ${values.key} is saved.`,
      };
    },
  });
}

async function edit(name, key) {
  try {
    const content = await (
      await send("GET", url("GET /v1/documents/{document}/value", { document: name, key }))
    ).arrayBuffer();
    const text = new TextDecoder("utf-8", { ignoreBOM: true }).decode(content);
    if (/[\0\ufffd]/.test(text)) throw new Error("the value is not text: read it with the command");
    openValueForm(name, key, text);
  } catch (error) {
    notify(errorText(error), command("doc", "get", name, key), "bad");
  }
}

export function documentPage(signal, name) {
  const add = (entries, entry) => (entry.latest ? entries.set(entry.key, entry) : entries);
  const entries = stream(url("GET /v1/documents/{document}/watch", { document: name }), signal, () => new Map(), add);
  const present = (entries) =>
    [...entries.keys()]
      .sort()
      .map((key) => entries.get(key))
      .filter((entry) => !entry.deleted);
  const buttons = ({ key }) => [
    button("Edit", () => edit(name, key), { subject: key, worksAlone: true }),
    confirmButton("Delete", key, "This deletes the key on all hosts. It cannot be undone.", {
      worksAlone: true,
      command: command("doc", "delete", name, key),
      run: () => request("DELETE /v1/documents/{document}/value", { document: name, key }),
      done: `Key ${key} is deleted.`,
    }),
  ];
  const list = table({
    name: "keys",
    key: (entry) => entry.key,
    empty: () => "The document has no keys.",
    hasFilter: true,
    columns: [
      ["Key", (entry) => entry.key, (entry) => h("span.name", entry.key)],
      ["Size", (entry) => entry.bytes, (entry) => bytes(entry.bytes)],
      ["Written", (entry) => entry.written_at, (entry) => moment(entry.written_at)],
      ["By", (entry) => entry.node, (entry) => nodeLink(entry.node)],
      ["Actions", null, buttons],
    ],
  });
  const addKey = () =>
    button("Add key", () => openValueForm(name, "", ""), { kind: "primary", picture: "add", worksAlone: true });
  return () => [
    header(`Document ${name}`, command("doc", "show", name), addKey()),
    card(
      null,
      loaded(entries, (entries) => list(present(entries))),
    ),
  ];
}
