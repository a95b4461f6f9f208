// What the dashboard knows of the majority.

import { h } from "../dom.js";
import { count } from "../format.js";
import { hostName, isOffline, state } from "../state.js";
import { errorText } from "../text.js";
import { joined, nodeLink } from "../widgets.js";

/** Time without contact after which a host counts as missing. Only a leader reports hosts as unreachable. */
const SILENT_MS = 5000;

/** Returns what the loss of further hosts would do. @type {(cluster: Api["ClusterView"], spare: number) => string} */
function marginText({ nodes, voters, voters_reachable: reachable }, spare) {
  if (spare > 0)
    return `The cluster keeps working if ${spare === 1 ? "any one host fails" : `any ${spare} hosts fail`}.`;
  if (nodes.length === 1) return "With three hosts, the cluster keeps working when one fails.";

  const needed = nodes.filter(({ role, state }) => role !== "learner" && state !== "unreachable");
  const names = needed.map(({ id }) => hostName(id)).join(" or ");
  if (reachable !== voters) return `The cluster keeps working, unless ${names} fails too.`;
  const advice = nodes.length < 3 ? " With three hosts, any one may fail." : "";
  return `The cluster accepts no changes if ${names} fails.${advice}`;
}

/** Describes how many hosts are up, and how many more may fail, while that is known. */
export function quorum() {
  const cluster = state.cluster.value;
  if (cluster?.leader == null || isOffline()) return null;
  const spare = (cluster.voters_reachable ?? 0) - (Math.floor(cluster.voters / 2) + 1);
  const total = cluster.nodes.length;
  const up = cluster.nodes.filter((node) => node.state !== "unreachable").length;
  const allUp = ["Your host is up.", "Both hosts are up."][total - 1] ?? `All ${total} hosts are up.`;
  return h(
    "p.banner",
    { key: "quorum", class: spare < 0 ? "bad" : spare === 0 || up < total ? "warn" : "good", role: "status" },
    h("strong", up === total ? allUp : `${up} of ${total} hosts ${up === 1 ? "is" : "are"} up.`),
    ` ${marginText(cluster, spare)}`,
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
      h("strong", "Too many hosts are down, so the cluster accepts no changes."),
      ` It needs a majority: ${Math.floor(voters / 2) + 1} of ${count(voters, "host")}. This is the last state that `,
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
      " It shows the past, and tries again. ",
      errorText(error),
    );
  }
  return state.cluster.value?.leader === null && withoutMajority(state.cluster.value);
}
