// Settings of the cluster, its join tokens and recipients, and the theme of this browser.
// @ts-nocheck

import { button, choice, command, commandLine, confirmButton, endedProtections, field, openForm } from "../actions.js";
import { request } from "../api.js";
import { h } from "../dom.js";
import { count } from "../format.js";
import { may, resource, state } from "../state.js";
import { table } from "../table.js";
import { prose } from "../text.js";
import { badge, card, facts, header, loaded, moment, toolCard } from "../widgets.js";
import { recipientsCard } from "./notifications.js";

/** Describes the value of a setting with a button that changes it. `words` begin the command. */
function setting(name, value, input, words) {
  const plan = (values) => ({
    command: command(words, values[name]),
    losses: name === "voters" ? () => endedProtections({ voters: Number(values.voters) }) : undefined,
    async run() {
      // The request replaces all settings, so the others must be current.
      const { settings } = await request("GET /v1/cluster", { digest: false });
      await request("PUT /v1/cluster/settings", {}, { ...settings, [name]: Number(values[name]) });
    },
    done: `The number of ${name} is ${values[name]}.`,
  });
  const title = `Change the number of ${name}`;
  const onclick = () => openForm({ title, fields: input, submit: "Save", plan });
  return h(
    "div.toolbar",
    count(value, "host"),
    button("Change", onclick, { subject: `the number of ${name}`, role: "admin" }),
  );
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

const HOUR_MS = 3_600_000;
const LIFETIMES_MS = { "1h": HOUR_MS, "24h": 24 * HOUR_MS, "7d": 168 * HOUR_MS };

function openTokenForm() {
  openForm({
    title: "Create a join token",
    manual: "clusters.md",
    text: "A token is for a host that you install yourself, such as one without ssh. Otherwise use Add host.",
    fields: [
      choice("Valid for", "ttl", [
        ["1h", "1 hour"],
        ["24h", "1 day"],
        ["7d", "7 days"],
      ]),
      field("Hosts that may use it", "uses", { type: "number", min: 1, value: 1, required: true }),
    ],
    submit: "Create",
    plan: ({ ttl, uses }) => ({
      command: command("cluster", "token", "create", "--ttl", ttl, "--uses", uses),
      run: () => request("POST /v1/tokens", {}, { ttl_ms: LIFETIMES_MS[ttl], uses: Number(uses) }),
      result: ({ ticket }) => [
        h("p", "Keep this ticket secret. It cannot be shown again."),
        commandLine(ticket),
        h(
          "p",
          prose(
            'Before the first start of the new host, put the ticket into its `/etc/blixard/blixard.toml`, as `join = "TICKET"`.',
          ),
        ),
      ],
    }),
  });
}

const tokenButton = () => button("Create token", openTokenForm, { role: "admin", picture: "add" });

const revokeButton = ({ id }) =>
  confirmButton("Revoke", `token ${id}`, "No further host can join with it.", {
    command: command("cluster", "token", "revoke", id),
    run: () => request("DELETE /v1/tokens/{token}", { token: id }),
    role: "admin",
    done: "The token is revoked.",
  });

function themeChoice() {
  const { dataset } = document.documentElement;
  const onchange = ({ target }) => localStorage.setItem("theme", (dataset.theme = target.value));
  return h("div.fields", { onchange }, choice("Theme", "theme", ["system", "light", "dark"], dataset.theme));
}

export function settingsPage(signal) {
  const recipients = recipientsCard(signal);
  const tokens = resource(() => request("GET /v1/tokens"), signal, { on: /^(token |node joined)/ });
  const list = table({
    name: "join tokens",
    key: (token) => token.id,
    empty: () => "No join tokens.",
    columns: [
      ["Token", (token) => token.id, (token) => h("code", token.id)],
      ["State", (token) => token.state, (token) => badge(token.state)],
      ["Uses left", (token) => token.uses_left ?? "unlimited"],
      ["Expires", (token) => token.expires_at, (token) => moment(token.expires_at)],
      ["Actions", null, (token) => token.state === "valid" && revokeButton(token)],
    ],
  });
  return () => [
    header("Settings", command("cluster", "status")),
    h("div.columns", card("Cluster", loaded(state.cluster, settings)), card("This browser", themeChoice())),
    may("admin") && [toolCard("Join tokens", tokenButton(), loaded(tokens, list)), recipients()],
  ];
}
