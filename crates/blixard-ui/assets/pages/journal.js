// Events and the audit log.
// @ts-nocheck

import { command } from "../actions.js";
import { url } from "../api.js";
import { h } from "../dom.js";
import { time } from "../format.js";
import { ENTRIES_MAX, hostName, prepend, state, stream } from "../state.js";
import { table } from "../table.js";
import { clause, eventText, told } from "../text.js";
import { badge, card, header, hint, loaded, moment } from "../widgets.js";

const TIME = ["Time", (entry) => time(entry.at), (entry) => moment(entry.at)];

/** The kinds of the API say "node" for a host. */
const kindOf = (event) => event.kind.replace(/^node /, "host ");

export function eventsPage() {
  const list = table({
    name: "events",
    key: (event) => event.number,
    empty: () => "No events.",
    hasFilter: true,
    columns: [
      TIME,
      ["Kind", kindOf, (event) => h("span.tag.whole", kindOf(event))],
      ["Event", (event) => event.text, eventText],
      ["By", (event) => event.by, (event) => clause(event.by)],
    ],
  });
  return () => [header("Logs", command("events", "-f")), card(null, list(state.events))];
}

export function auditPage(signal) {
  const entries = stream(url("GET /v1/audit/watch", { last: ENTRIES_MAX }), signal, () => [], prepend);
  const outcome = (entry) => (entry.rejection === null ? "done" : "rejected");
  const list = table({
    name: "writes",
    key: (entry) => entry.number,
    empty: () => "No writes.",
    hasFilter: true,
    columns: [
      TIME,
      ["By", (entry) => entry.client_name ?? entry.client?.slice(0, 10) ?? hostName(entry.node)],
      ["Write", (entry) => entry.action ?? entry.deed.replaceAll(/[_-]/g, " ")],
      ["Object", (entry) => entry.object, (entry) => entry.object && clause(entry.object)],
      ["Outcome", outcome, (entry) => [badge(outcome(entry)), entry.rejection && hint(told(entry.rejection))]],
    ],
  });
  return () => [header("Logs", command("cluster", "log")), card(null, loaded(entries, list))];
}
