// Choices among the pools and the named devices of the hosts.

import { needsUpgrade, request } from "../api.js";
import { hostName } from "../state.js";

export const DEFAULT_POOL = "default";
/** Most hosts that a choice names. */
const HOSTS_SHOWN_MAX = 3;

/** Loads the pools of all hosts. A cluster that is not upgraded yet has none. */
export const loadPools = () =>
  request("GET /v1/pools").catch((error) => (needsUpgrade(error) ? [] : Promise.reject(error)));

/** Returns each name with the hosts that have it. @type {(items: { name: string, node: number }[]) => [string, string][]} */
export function choicesWithHosts(items) {
  return [...Map.groupBy(items, ({ name }) => name)].map(([name, same]) => {
    const hosts = same.length > HOSTS_SHOWN_MAX ? [`${same.length} hosts`] : same.map(({ node }) => hostName(node));
    return [name, `${name} (${same.length === 1 ? "only on" : "on"} ${hosts.join(", ")})`];
  });
}

/** Returns the pools for a new disk. The default pool has an empty value. @type {(pools: Api["PoolView"][]) => [string, string][]} */
export const poolChoices = (pools) => [
  ["", DEFAULT_POOL],
  ...choicesWithHosts(pools.filter(({ name }) => name !== DEFAULT_POOL)),
];

/** Returns a warning if too few hosts have a pool for a disk and its replicas. @type {(pools: Api["PoolView"][], pool: string, replicas: number) => string[]} */
export function replicaWarnings(pools, pool, replicas) {
  const hosts = pools.filter(({ name }) => name === (pool || DEFAULT_POOL)).map(({ node }) => hostName(node));
  if (hosts.length === 0 || hosts.length > replicas) return [];
  const owners = `Only ${hosts.join(" and ")} ${hosts.length === 1 ? "has" : "have"} the pool ${pool || DEFAULT_POOL}`;
  const missing = hosts.length === 1 ? "no other host can keep a replica" : `${replicas} replicas do not fit`;
  const remedy = pool ? "Add a pool of this name on another host, or choose another pool." : "Add a host.";
  return [`${owners}, so ${missing}. ${remedy}`];
}
