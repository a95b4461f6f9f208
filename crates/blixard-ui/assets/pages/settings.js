// Settings of the cluster, its join tokens, and the theme of this browser.

import { choice, command, commandLine, confirmButton, field, openForm } from "../actions.js";
import { call, get, path } from "../api.js";
import { h } from "../dom.js";
import { count } from "../format.js";
import { resource, state } from "../state.js";
import { badge, card, facts, header, loaded, moment, table } from "../widgets.js";

const HOUR_MS = 3_600_000;
const LIFETIMES_MS = { "1h": HOUR_MS, "24h": 24 * HOUR_MS, "7d": 168 * HOUR_MS };

/** Describes the value of a setting with a button that changes it. `words` begin the command. */
function setting(name, value, input, words) {
  const plan = (values) => ({
    command: command(words, values[name]),
    async run() {
      // The request replaces all settings, so the others must be current.
      const { settings } = await get("/v1/cluster");
      await call("PUT", "/v1/cluster/settings", { ...settings, [name]: Number(values[name]) });
    },
    done: `The number of ${name} is ${values[name]}.`,
  });
  const title = `Change the number of ${name}`;
  const onclick = () => openForm({ title, fields: input, submit: "Save", plan });
  return h("div.toolbar", count(value, "node"), h("button", { "aria-label": title, onclick }, "Change"));
}

function settings({ cluster_id: id, settings: { voters, copies } }) {
  const copiesInput = field("Copies of each image", "copies", {
    type: "number",
    min: 1,
    value: copies,
    required: true,
  });
  return facts({
    Id: h("code", id),
    Voters: setting("voters", voters, choice("Voters", "voters", [1, 3, 5, 7], voters), [
      "cluster",
      "voters",
      "--count",
    ]),
    "Copies of each image": setting("copies", copies, copiesInput, ["cluster", "set", "--copies"]),
  });
}

function openTokenForm() {
  openForm({
    title: "Create a join token",
    fields: [
      choice("Valid for", "ttl", Object.keys(LIFETIMES_MS)),
      field("Nodes that may join", "uses", { type: "number", min: 1, value: 1, required: true }),
    ],
    submit: "Create",
    plan: ({ ttl, uses }) => ({
      command: command("cluster", "token", "create", "--ttl", ttl, "--uses", uses),
      run: () => call("POST", "/v1/tokens", { ttl_ms: LIFETIMES_MS[ttl], uses: Number(uses) }),
      result: ({ ticket }) => [
        h("p", "Run this on the new host. The ticket cannot be shown again."),
        commandLine(`blixard node --join ${ticket}`),
      ],
    }),
  });
}

const revokeButton = ({ id }) =>
  confirmButton("Revoke", `token ${id}`, "No further node can join with it.", {
    command: command("cluster", "token", "revoke", id),
    run: () => call("DELETE", path`/v1/tokens/${id}`),
    done: "The token is revoked.",
  });

function themeChoice() {
  const { dataset } = document.documentElement;
  const onchange = ({ target }) => localStorage.setItem("theme", (dataset.theme = target.value));
  return h("div.fields", { onchange }, choice("Theme", "theme", ["system", "light", "dark"], dataset.theme));
}

export function settingsPage(signal) {
  const tokens = resource("/v1/tokens", signal, { on: /^(token |node joined)/ });
  const list = table({
    name: "join tokens",
    key: (token) => token.id,
    empty: "No join tokens.",
    columns: [
      ["Token", (token) => token.id, (token) => h("code", token.id)],
      ["State", (token) => token.state, (token) => badge(token.state)],
      ["Uses left", (token) => token.uses_left ?? "unlimited"],
      ["Expires", (token) => token.expires_at, (token) => moment(token.expires_at)],
      ["Actions", null, (token) => token.state === "valid" && revokeButton(token)],
    ],
  });
  return () => [
    header(
      "Settings",
      command("cluster", "status"),
      h("button.primary", { onclick: openTokenForm }, "Create join token"),
    ),
    h("div.columns", card("Cluster", loaded(state.cluster, settings)), card("This browser", themeChoice())),
    card("Join tokens", loaded(tokens, list)),
  ];
}
