// Recipients of notifications.

import { actionButton, button, checkbox, choice, command, confirmButton, field, openForm } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { resource } from "../state.js";
import { table } from "../table.js";
import { told } from "../text.js";
import { hint, loaded, tags, toolCard } from "../widgets.js";

/** @type {Record<string, string>} */
const TITLES = {
  "node-lost": "a host is lost",
  "quorum-thin": "no further host may fail",
  "disk-full": "a disk is nearly full",
  "vm-failed": "a VM fails",
};
const TOPICS = /** @type {Api["Topic"][]} */ (Object.keys(TITLES));

function openRecipientForm() {
  openForm({
    title: "Add a recipient",
    fields: [
      field("Name", "name", { required: true }),
      choice("Kind", "kind", ["webhook", "ntfy", "email"]),
      h("div.wide", field("URL", "url", { required: true })),
      TOPICS.map((topic) => checkbox(TITLES[topic], topic, true)),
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
    key: (/** @type {Api["RecipientView"]} */ recipient) => recipient.name,
    empty: () => "No recipient is told when a host is lost or a VM fails.",
    columns: [
      ["Name", (recipient) => recipient.name, (recipient) => h("span.name", recipient.name)],
      [
        "Address",
        (recipient) => recipient.address,
        (recipient) => [`${recipient.kind}, ${recipient.address}`, recipient.failure && hint(told(recipient.failure))],
      ],
      [
        "Topics",
        (recipient) => recipient.topics.join(),
        (recipient) => tags(recipient.topics.map((topic) => TITLES[topic] ?? topic)),
      ],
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
