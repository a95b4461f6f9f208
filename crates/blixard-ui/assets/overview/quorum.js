// What the dashboard knows of the majority.

import { h } from "../dom.js";
import { count, sentence } from "../format.js";
import { hostName, isOffline, state } from "../state.js";
import { joined, nodeLink } from "../widgets.js";

/** Time without contact after which a host counts as missing. Only a leader reports hosts as unreachable. */
const SILENT_MS = 5000;

/** Describes how many more voters may fail, while that is known. */
export function quorum() {
  const cluster = state.cluster.value;
  if (cluster?.leader == null || isOffline()) return null;
  const spare = (cluster.voters_reachable ?? 0) - (Math.floor(cluster.voters / 2) + 1);
  return h(
    "p.banner",
    { key: "quorum", class: spare < 0 ? "bad" : spare === 0 ? "warn" : "good", role: "status" },
    h("strong", `${sentence(cluster.margin)}.`),
    ` ${hostName(cluster.leader)} leads.`,
  );
}

/** @param {Api["ClusterView"]} cluster */
function withoutMajority({ nodes, seen_by: own, voters }) {
  const isMissing = (/** @type {Host} */ { id, role, last_contact_ms: silentMs }) =>
    id !== own && role !== "learner" && (silentMs ?? Infinity) > SILENT_MS;
  const missing = nodes.filter(isMissing).map(({ id }) => nodeLink(id));
  return h(
    "section.banner.bad.alarm",
    { key: "majority", role: "alert" },
    h(
      "p",
      h("strong", "The cluster has no majority, and accepts no changes."),
      ` It needs ${Math.floor(voters / 2) + 1} of its ${count(voters, "voter")}. This is the last state that `,
      nodeLink(own),
      " knows.",
    ),
    h("p", "Guests with HA are paused. Other guests keep running, and their shells, consoles and logs work."),
    h(
      "p",
      missing.length ? ["Start ", joined(missing)] : "Start the missing hosts",
      " again, or repair the network: this loses nothing. If they are lost for good, ",
      h("code", "blixard cluster recover --dry-run"),
      " shows the way on.",
    ),
  );
}

/** Describes why no page can be trusted or changed now. Each page begins with it. */
export function alarm() {
  const error = state.error ?? state.cluster.error;
  if (error) {
    return h(
      "p.banner.bad",
      { key: "offline", role: "alert" },
      h("strong", "The dashboard is offline."),
      ` It shows the past, and tries again: ${error.message}`,
    );
  }
  return state.cluster.value?.leader === null && withoutMajority(state.cluster.value);
}
