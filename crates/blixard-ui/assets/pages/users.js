// Clients and their roles.
// @ts-nocheck

import { button, choice, command, confirmButton, field, flag, openForm } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { resource } from "../state.js";
import { table } from "../table.js";
import { card, header, loaded, moment } from "../widgets.js";

const ROLES = ["viewer", "operator", "admin"];

function openGrantForm(client) {
  const key = { required: true, value: client?.id, readonly: Boolean(client), pattern: "[0-9a-f]{64}" };
  openForm({
    title: client ? `Change ${client.name}` : "Add a user",
    text: !client && ["The user gets the key from ", h("code", "blixard client id"), "."],
    fields: [
      field("Key", "id", { ...key, title: "64 hexadecimal digits" }),
      field("Name", "name", { value: client?.name }),
      choice("Role", "role", ROLES, client?.role),
    ],
    submit: "Grant",
    plan: ({ id, name, role }) => ({
      command: command("client", "grant", id || "KEY", "--role", role, flag("--name", name)),
      run: () => request("PUT /v1/clients/{client}", { client: id }, { role, name: name || null }),
      done: `The user has the role ${role}.`,
    }),
  });
}

const buttons = (client) => [
  button("Change", () => openGrantForm(client), { subject: client.name, role: "admin" }),
  confirmButton("Revoke", client.name, "The key loses all rights, and its open connections end.", {
    command: command("client", "revoke", client.id),
    run: () => request("DELETE /v1/clients/{client}", { client: client.id }),
    role: "admin",
    done: `User ${client.name} is revoked.`,
  }),
];

export function usersPage(signal) {
  const clients = resource(() => request("GET /v1/clients"), signal, { on: /^client / });
  const list = table({
    name: "users",
    key: (client) => client.id,
    empty: () => "No users.",
    hasFilter: true,
    columns: [
      ["Name", (client) => client.name, (client) => h("span.name", client.name)],
      ["Role", (client) => client.role],
      ["Key", (client) => client.id, (client) => h("code", { title: client.id }, client.id.slice(0, 16))],
      ["Added", (client) => client.added_at, (client) => moment(client.added_at)],
      ["Actions", null, buttons],
    ],
  });
  return () => [
    header(
      "Users",
      command("client", "list"),
      button("Add user", () => openGrantForm(), { role: "admin", kind: "primary", picture: "add" }),
    ),
    card(null, loaded(clients, list)),
  ];
}
