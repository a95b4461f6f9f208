// The logs of all hosts.

import { choice, command, field, flag } from "../actions.js";
import { failureOf, request } from "../api.js";
import { h } from "../dom.js";
import { count, labels, plainText } from "../format.js";
import { ENTRIES_MAX, hostName, hostWord, redraw, resource, state } from "../state.js";
import { query, setQuery, table } from "../table.js";
import { messageOf, prose } from "../text.js";
import { badge, card, header, hint, hostChoices, loaded, moment, nodeLink, vmLink } from "../widgets.js";

const EVERY_MS = 5000;
/** Most hosts that are asked, and most pages that one load reads of each. */
const HOSTS_MAX = 50;
const PAGES_MAX = 20;
/** @type {Record<string, number>} */
const SPANS_MS = { "10m": 600_000, "1h": 3_600_000, "24h": 86_400_000, "7d": 604_800_000 };

/** @typedef {Api["LogLine"] & { node: number }} Line */

/** Follows the lines that match. @type {(values: Values, signal: AbortSignal) => Resource<{ lines: Line[], notes: string[] }>} */
function search({ node, level, span, text, vm }, signal) {
  const [since, positions] = [
    Date.now() - (SPANS_MS[span] ?? SPANS_MS["1h"]),
    /** @type {Map<number, number>} */ (new Map()),
  ];
  /** @type {Line[]} */
  let lines = [];
  async function load() {
    const hosts = node
      ? [Number(node)]
      : (state.cluster.value ?? (await request("GET /v1/cluster", { stale: true, digest: false }))).nodes.map(
          ({ id }) => id,
        );
    const notes =
      hosts.length > HOSTS_MAX ? [`Only ${HOSTS_MAX} of ${count(hosts.length, "host")} are asked: choose one.`] : [];
    /** @param {number} node */
    async function read(node) {
      for (let pages = 0; pages < PAGES_MAX && !signal.aborted; pages++) {
        const page = await request("GET /v1/logs", {
          node,
          level: /** @type {Api["LogLevel"]} */ (level),
          since,
          text,
          vm,
          after: positions.get(node),
        });
        lines = [...page.lines.map((line) => ({ ...line, node })).reverse(), ...lines]
          .sort((a, b) => b.at - a.at)
          .slice(0, ENTRIES_MAX);
        positions.set(node, page.next);
        if (page.next >= page.newest) return;
      }
      notes.push(`Host ${hostName(node)} has newer lines, which are still being read.`);
    }
    /** @type {(node: number, error: Failure) => void} */
    function failed(node, error) {
      if (error.kind === "forbidden") throw error;
      notes.push(`The lines of ${hostName(node)} are missing: ${messageOf(error)}`);
    }
    await Promise.all(
      hosts.slice(0, HOSTS_MAX).map((node) => read(node).catch((error) => failed(node, failureOf(error)))),
    );
    return { lines, notes };
  }
  return resource(load, signal, { afterMs: () => EVERY_MS });
}

/** @type {Page} */
export function logsPage(signal) {
  /** @type {Values} */
  let values = { node: "", level: "", span: "1h", text: "", vm: "", ...Object.fromEntries(query()) };
  let controller = new AbortController();
  const begin = () => search(values, AbortSignal.any([signal, controller.signal]));
  let found = begin();
  function onchange(/** @type {{ target: HTMLInputElement }} */ { target }) {
    controller.abort();
    [values, controller] = [{ ...values, [target.name]: target.value.trim() }, new AbortController()];
    setQuery(values);
    found = begin();
    redraw();
  }
  const list = table({
    name: "lines",
    key: (/** @type {Line} */ line) => `${line.node} ${line.number}`,
    empty: () => "No line matches.",
    columns: [
      ["Time", (line) => line.at, (line) => moment(line.at)],
      ["Host", (line) => line.node, (line) => nodeLink(line.node)],
      ["Level", (line) => line.level, (line) => badge(line.level)],
      [
        "Message",
        (line) => line.message,
        (line) =>
          h(
            "div.message",
            line.guest && [vmLink(line.guest), ": "],
            // The output of a guest is shown as it is.
            line.guest ? plainText(line.message) : prose(plainText(line.message)),
            hint(
              labels(line.fields)
                .filter((label) => label !== `vm=${line.guest}`)
                .join(" "),
            ),
          ),
      ],
    ],
  });
  return () => {
    const { node, level, span, text, vm } = values;
    const filters = [
      choice("Host", "node", [["", "all"], ...hostChoices()], node),
      choice(
        "Level",
        "level",
        [
          ["", "all"],
          ["warn", "warnings and errors"],
          ["error", "errors"],
        ],
        level,
      ),
      choice("Last", "span", Object.keys(SPANS_MS), span),
      field("VM", "vm", { value: vm, placeholder: "all" }),
      field("Text", "text", { value: text, type: "search" }),
    ];
    return [
      header(
        "Logs",
        command(
          "logs",
          "--since",
          span,
          flag("--host", hostWord(node)),
          flag("--level", level),
          flag("--vm", vm),
          flag("--grep", text),
        ),
      ),
      card(
        null,
        h("div.fields.narrow", { onchange }, filters),
        loaded(found, ({ lines, notes }) => [notes.map((note) => h("p.banner.warn", prose(note))), list(lines)]),
      ),
    ];
  };
}
