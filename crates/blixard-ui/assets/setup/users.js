// Clients and their roles.

import { button, choice, command, field, flag, openForm } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { roleText } from "../format.js";
import { hasProjects, may, resource } from "../state.js";
import { table } from "../table.js";
import { card, header, hint, loaded, moment } from "../widgets.js";
import { projectButton } from "./projects.js";
import { loadRoleFields, seconds, signOnCard, ttlField } from "./sign-on.js";

/** @typedef {Api["ClientView"]} Client */

/** @param {Client} [client] */
async function openGrantForm(client) {
  const key = { required: true, value: client?.id, readonly: Boolean(client), pattern: "[0-9a-f]{64}" };
  const first = client?.grants?.[0];
  // A change of the name or role must not make a key permanent by accident.
  const leftS = first?.expires_at && Math.max(1, Math.ceil((first.expires_at - Date.now()) / 60_000)) * 60;
  openForm({
    title: client ? `Change ${client.name}` : "Add a user",
    text: client
      ? hasProjects() && "The role replaces the one in the same project. Other roles stay."
      : ["The user gets the key from ", h("code", "blixard client id"), "."],
    fields: [
      field("Key", "id", { ...key, title: "64 hexadecimal digits" }),
      field("Name", "name", { value: client?.name }),
      await loadRoleFields(first?.role ?? client?.role, first?.project),
      ttlField("never", leftS),
    ],
    submit: "Grant",
    plan({ id, name, role, project, ttl }) {
      const body = { role: /** @type {Role} */ (role), name: name || null };
      const terms = { project: project || undefined, ttl_s: seconds(ttl) };
      const flags = [flag("--name", name), flag("--project", project), flag("--ttl", ttl)];
      return {
        command: command("client", "grant", id || "KEY", "--role", role, flags),
        // Nodes of all releases have the second request.
        run: () =>
          project || ttl
            ? request("PUT /v1/clients/{client}/grants", { client: id }, { ...body, ...terms })
            : request("PUT /v1/clients/{client}", { client: id }, body),
        done: `The user has the role ${roleText({ role, project })}.`,
      };
    },
  });
}

/** @param {Client} client */
function openRevokeForm({ id, name, grants }) {
  const scopes = [...new Set(grants?.map((grant) => grant.project))];
  const projects = scopes.flatMap((project) => project ?? []);
  const hasChoice = scopes.length > 1;
  openForm({
    title: `Revoke ${name}?`,
    text: `The key loses ${hasChoice ? "these" : "all"} rights, and its open connections end.`,
    fields: hasChoice && choice("Roles in", "project", [["", "the cluster and all projects"], ...projects]),
    submit: "Revoke",
    isDestructive: true,
    plan: ({ project }) => ({
      command: command("client", "revoke", id, flag("--project", project)),
      run: () =>
        project
          ? request("DELETE /v1/clients/{client}/grants", { client: id, project })
          : request("DELETE /v1/clients/{client}", { client: id }),
      done: `User ${name} is revoked${project ? ` in project ${project}` : ""}.`,
    }),
  });
}

/** @param {Client} client */
const buttons = (client) => [
  button("Change", () => openGrantForm(client), { subject: client.name, role: "admin" }),
  button("Revoke", () => openRevokeForm(client), { subject: client.name, role: "admin", kind: "risky" }),
];

/** Describes the roles of a client. Nodes before release 0.4.0 send only one. @param {Client} client */
const roles = ({ role, grants }) =>
  grants?.length
    ? grants.map((grant) =>
        h("div", roleText(grant), grant.expires_at && h("span.hint", " until ", moment(grant.expires_at))),
      )
    : role;

export const userButton = () =>
  button("Add user", () => openGrantForm(), { role: "admin", kind: "primary", picture: "add" });

/** @type {Page} */
export function usersPage(signal) {
  const clients = resource(() => request("GET /v1/clients"), signal, { on: /^state$/ });
  const signOn = signOnCard(signal);
  const list = table({
    name: "users",
    key: (/** @type {Client} */ client) => client.id,
    empty: () => "No users.",
    hasFilter: true,
    columns: [
      [
        "Name",
        (client) => client.name,
        ({ name, identity }) => [h("span.name", name), identity && hint(`${identity.subject} at ${identity.issuer}`)],
      ],
      ["Role", (client) => client.role, roles],
      ["Key", (client) => client.id, (client) => h("code.whole", { title: client.id }, client.id.slice(0, 16))],
      ["Added", (client) => client.added_at, (client) => moment(client.added_at)],
      ["Actions", null, buttons],
    ],
  });
  return () => [
    header("Users", command("client", "list"), may("admin") && !hasProjects() && projectButton(false), userButton()),
    card(null, loaded(clients, list)),
    may("admin") && signOn(),
  ];
}
