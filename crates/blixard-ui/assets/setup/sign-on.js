// Single sign-on: the identity provider, and the rules that give roles. Also the fields that all roles have.

import { button, choice, command, confirmButton, field, flag, openForm, textField } from "../actions.js";
import { needsUpgrade, request } from "../api.js";
import { h } from "../dom.js";
import { duration, labels, roleText } from "../format.js";
import { LIFETIME, quantityField } from "../pickers/quantity.js";
import { DEFAULT_PROJECT, loadProjects, resource } from "../state.js";
import { table } from "../table.js";
import { facts, loaded, tags, toolCard } from "../widgets.js";

const ROLES = ["viewer", "operator", "admin"];
/** Seconds of each unit of time, largest first. @type {Record<string, number>} */
const UNITS = { d: 86_400, h: 3600, m: 60, s: 1 };

/** Converts a time such as `8h`. @param {string} text */
export const seconds = (text) => (text ? parseInt(text, 10) * UNITS[text.slice(-1)] : undefined);

/** @type {(placeholder: string, ttlS?: number | null) => Content} */
export function ttlField(placeholder, ttlS) {
  const unit = ttlS && Object.keys(UNITS).find((suffix) => ttlS % UNITS[suffix] === 0);
  const value = unit ? `${ttlS / UNITS[unit]}${unit}` : null;
  return quantityField("Ends after", "ttl", LIFETIME, { value, placeholder });
}

/** Loads the fields for a role and, if there are projects, for its project. @type {(role?: string, project?: string | null) => Promise<Content>} */
export async function loadRoleFields(role, project) {
  const names = (await loadProjects()).map((view) => view.definition.name);
  return [
    choice("Role", "role", ROLES, role),
    names.some((name) => name !== DEFAULT_PROJECT) &&
      choice("Project", "project", [["", "the whole cluster"], ...names], project),
  ];
}

/** @param {Api["SignOnView"]} view */
function openProviderForm({ provider, has_secret: hasSecret }) {
  const secretHint = hasSecret ? "enter it again, or it is removed" : "none, for a public client";
  openForm({
    title: "Set the identity provider",
    text: "Its client needs the device flow, and the redirect URI /login/callback of each host's dashboard.",
    fields: [
      field("Issuer", "issuer", { required: true, value: provider?.issuer, placeholder: "https://id.example.org" }),
      field("Client id", "client", { required: true, value: provider?.client_id }),
      field("Client secret", "secret", { type: "password", autocomplete: "new-password", placeholder: secretHint }),
      field("Scopes", "scopes", { value: provider?.scopes?.join(" "), placeholder: "profile email groups" }),
      ttlField("12", provider?.ttl_s),
      textField("Trust only these certificates (PEM, optional)", "certificates", provider?.certificates ?? "", 2),
    ],
    submit: "Save",
    plan({ issuer, client, secret, scopes, ttl, certificates }) {
      const body = {
        issuer: issuer.trim(),
        client_id: client.trim(),
        client_secret: secret || undefined,
        scopes: scopes.split(/[\s,]+/).filter(Boolean),
        ttl_s: seconds(ttl),
        certificates: certificates.trim() ? certificates : undefined,
      };
      const flags = [
        flag("--client-id", body.client_id),
        flag("--secret-file", secret && "SECRET_FILE"),
        flag("--scope", body.scopes.join()),
        flag("--ttl", ttl),
        flag("--ca-file", body.certificates && "PEM_FILE"),
      ];
      return {
        command: command("sso", "set", body.issuer || "ISSUER", flags),
        run: () => request("PUT /v1/sign-on", {}, body),
        done: "The identity provider is set.",
      };
    },
  });
}

async function openRuleForm() {
  openForm({
    title: "Add a rule",
    text: "A login gets the role if its token has all these claims. A value may end with *.",
    fields: [
      textField("Claims, one per line, such as groups=shop", "claims", "", 2),
      await loadRoleFields(),
      ttlField("as for logins"),
      field("For CI jobs of this issuer", "issuer", { placeholder: "no, for users" }),
    ],
    submit: "Add",
    plan({ claims: typed, role, project, ttl, issuer }) {
      const lines = typed.split("\n").flatMap((line) => line.trim() || []);
      function run() {
        const pairs = lines.map((line) => line.split(/\s*=\s*(.*)/, 2));
        if (pairs.some((pair) => pair.length < 2)) throw new Error("write each claim as NAME=VALUE");
        const claims = Object.fromEntries(pairs);
        // The last value would silently replace the others, and the rule would admit more users.
        if (Object.keys(claims).length < pairs.length) throw new Error("a rule has one value for each claim");
        const terms = { project: project || undefined, issuer: issuer.trim() || undefined, ttl_s: seconds(ttl) };
        return request("POST /v1/sign-on/rules", {}, { claims, role: /** @type {Role} */ (role), ...terms });
      }
      const flags = [flag("--project", project), flag("--ttl", ttl), flag("--issuer", issuer.trim())];
      const line = command("sso", "allow", lines.length ? lines : "CLAIM=VALUE", "--role", role, flags);
      return { command: line, run, done: "The rule is added." };
    },
  });
}

/** @param {Api["RuleView"]} view */
const deleteButton = ({ id }) =>
  confirmButton("Delete", `rule ${id}`, "The roles that it has given end at once.", {
    command: command("sso", "delete", id),
    run: () => request("DELETE /v1/sign-on/rules/{rule}", { rule: id }),
    done: "The rule is deleted.",
    role: "admin",
  });

/** @param {Api["SignOnView"]} view */
const buttons = (view) => [
  button("Set provider", () => openProviderForm(view), { role: "admin" }),
  view.provider &&
    confirmButton("Remove", "the identity provider", "Its users lose their roles. The rules stay.", {
      command: command("sso", "unset"),
      run: () => request("DELETE /v1/sign-on"),
      done: "The identity provider is removed.",
      role: "admin",
    }),
  button("Add rule", openRuleForm, { role: "admin", picture: "add" }),
];

/** Returns a function that describes single sign-on. A node of an older release has none. @param {AbortSignal} signal */
export function signOnCard(signal) {
  const load = () => request("GET /v1/sign-on").catch((error) => (needsUpgrade(error) ? null : Promise.reject(error)));
  const signOn = resource(load, signal, { on: /^state$/ });
  const rules = table({
    name: "rules",
    key: (/** @type {Api["RuleView"]} */ view) => view.id,
    empty: () => "No rules. Without a matching rule, a login gets no role.",
    columns: [
      ["Claims", ({ rule }) => labels(rule.claims).join(), ({ rule }) => tags(labels(rule.claims))],
      ["Role", ({ rule }) => roleText(rule)],
      ["For", ({ rule }) => (rule.issuer ? `CI jobs of ${rule.issuer}` : "users")],
      ["Ends after", ({ rule }) => rule.ttl_s, ({ rule }) => rule.ttl_s && duration(rule.ttl_s * 1000)],
      ["Actions", null, deleteButton],
    ],
  });
  /** @param {Api["SignOnView"] | null} view */
  const content = (view) =>
    view && [
      facts({
        "Identity provider": view.provider?.issuer ?? "none",
        "Client id": view.provider?.client_id,
        "Audience for CI jobs": h("code", view.audience),
      }),
      rules(view.rules),
    ];
  return () =>
    signOn.value !== null && toolCard("Single sign-on", signOn.value && buttons(signOn.value), loaded(signOn, content));
}
