// Recipients of notifications.

import { actionButton, button, checkbox, choice, command, confirmButton, field, openForm } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { resource } from "../state.js";
import { table } from "../table.js";
import { hint, loaded, tags, toolCard } from "../widgets.js";

/** @type {Api["Topic"][]} */
const TOPICS = ["node-lost", "quorum-thin", "disk-full", "vm-failed"];

function openRecipientForm() {
  openForm({
    title: "Add a recipient",
    fields: [
      field("Name", "name", { required: true }),
      choice("Kind", "kind", ["webhook", "ntfy", "email"]),
      h("div.wide", field("URL", "url", { required: true })),
      TOPICS.map((topic) => checkbox(topic, topic, true)),
    ],
    submit: "Add",
    plan(values) {
      const [{ name, url }, kind, topics] = [
        values,
        /** @type {Api["RecipientKind"]} */ (values.kind),
        TOPICS.filter((topic) => values[topic]),
      ];
      return {
        command: command("notify", "add", kind, url || "URL", "--name", name || "NAME", "--on", topics.join()),
        run: () => request("PUT /v1/recipients/{name}", { name }, { kind, url, topics }),
        done: `Recipient ${name} is added.`,
      };
    },
  });
}

/** @param {Api["RecipientView"]} recipient */
const buttons = ({ name }) => [
  actionButton("Test", name, {
    command: command("notify", "test", name),
    run: () => request("POST /v1/recipients/{name}/test", { name }),
    done: `Recipient ${name} has got a test message.`,
    role: "admin",
  }),
  confirmButton("Remove", name, "It gets no further notifications.", {
    command: command("notify", "delete", name),
    run: () => request("DELETE /v1/recipients/{name}", { name }),
    role: "admin",
  }),
];

/** @param {AbortSignal} signal */
export function recipientsCard(signal) {
  const recipients = resource(() => request("GET /v1/recipients"), signal, { on: /^recipient / });
  const list = table({
    name: "recipients",
    key: (/** @type {Api["RecipientView"]} */ it) => it.name,
    empty: () => "Nobody is told when a host is lost or a VM fails.",
    columns: [
      ["Name", (it) => it.name, (it) => h("span.name", it.name)],
      ["Address", (it) => it.address, (it) => [`${it.kind}, ${it.address}`, hint(it.failure)]],
      ["Topics", (it) => it.topics.join(), (it) => tags(it.topics)],
      ["Actions", null, buttons],
    ],
  });
  return () =>
    toolCard(
      "Notifications",
      button("Add recipient", openRecipientForm, { role: "admin", picture: "add" }),
      loaded(recipients, list),
    );
}
