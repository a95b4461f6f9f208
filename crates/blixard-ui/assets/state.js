// Data of the cluster that pages share, and the rules for loading it again.
//
// Events and notices of changes drive most loads. A hidden tab loads nothing.

import { ALL_PROJECTS, failureOf, followLines, login, needsUpgrade, request, url } from "./api.js";

/** Most events and audit entries that a page keeps. */
export const ENTRIES_MAX = 1000;
/** Shortest time between two loads of one resource, so that a burst of events causes few requests. */
const LOAD_GAP_MS = 400;
/** Wait before a failed load is repeated. */
const RETRY_MS = 3000;
/** Time between two loads of the resources that VMs use. */
const USAGE_EVERY_MS = 15_000;
const ROLES = ["viewer", "operator", "admin"];
/** Project of the VMs and volumes whose names have no dot. */
export const DEFAULT_PROJECT = "default";

const changes = new EventTarget();
const announce = (/** @type {string | null} */ kind) =>
  changes.dispatchEvent(new CustomEvent("change", { detail: kind }));
const nothing = () => ({ value: undefined, error: null });
let draw = () => {};
let isDrawPending = false;

export const state = {
  /** Newest first. @type {Api["EventView"][]} */
  events: [],
  isLive: false,
  /** Reason why the stream of events is closed. @type {Failure | null} */
  error: null,
  /** @type {Resource<Api["ClusterView"]>} */
  cluster: nothing(),
  /** @type {Resource<Vm[]>} */
  vms: nothing(),
  /** @type {Resource<Api["CordonView"][]>} */
  cordons: nothing(),
  /** Operations that have not ended. @type {Resource<Api["OperationView"][]>} */
  operations: nothing(),
  /** The user. @type {Resource<Api["ClientView"]>} */
  caller: nothing(),
  /** Projects as of the last action. @type {Resource<Api["ProjectView"][]>} */
  projects: nothing(),
};

/** Draws the page again before the next frame. */
export function redraw() {
  if (isDrawPending) return;
  isDrawPending = true;
  requestAnimationFrame(() => {
    isDrawPending = false;
    draw();
  });
}

/** Loads all resources again, for example after an action. */
export const reloadAll = () => announce(null);

/** @param {number} ms */
export const pause = (ms) => new Promise((resume) => setTimeout(resume, ms));

/**
 * Returns a value, and keeps it current until `signal` aborts. A failed load is repeated.
 * @template T
 * @param {() => Promise<T>} source
 * @param {AbortSignal} signal
 * @param {object} [when]
 * @param {RegExp} [when.on] Kinds of events after which it is loaded again. `state` is any change of the state.
 * @param {string} [when.follows] Stream of notices after each of which it is loaded again.
 * @param {(value: T) => number | false} [when.afterMs] Time after which a value is out of date.
 * @returns {Resource<T>}
 */
export function resource(source, signal, { on, follows, afterMs } = {}) {
  /** @type {Resource<T>} */
  const self = nothing();
  let [isWanted, isLoading, timer] = [false, false, 0];
  async function load() {
    if (!isWanted || isLoading || document.hidden || signal.aborted || login.signal.aborted) return;
    [isWanted, isLoading] = [false, true];
    clearTimeout(timer);
    const begun = performance.now();
    let waitMs;
    try {
      const value = await source();
      [self.value, self.error, waitMs] = [value, null, afterMs?.(value)];
    } catch (error) {
      self.error = failureOf(error);
      waitMs = !["forbidden", "not_found"].includes(self.error.kind ?? "") && RETRY_MS;
    }
    redraw();
    if (waitMs) timer = setTimeout(want, waitMs);
    // A long list then takes at most half of the time, however often it changes.
    await pause(Math.max(LOAD_GAP_MS, Math.min(performance.now() - begun, RETRY_MS)));
    isLoading = false;
    load();
  }
  function want() {
    isWanted = true;
    load();
  }
  function onChange(/** @type {Event} */ event) {
    const kind = /** @type {CustomEvent<string | null>} */ (event).detail;
    if (kind === null || on?.test(kind)) want();
  }
  changes.addEventListener("change", onChange, { signal });
  document.addEventListener("visibilitychange", load, { signal });
  // While the stream is closed, changes may go unnoticed.
  if (follows) followLines(follows, signal, { onOpen() {}, onItem: want, onEnd: want });
  want();
  return self;
}

/**
 * Returns the address of the notices that data has changed on a node, or without one on any.
 * @type {(data: Api["Followed"], node?: number | null) => string}
 */
export const changesOf = (of, node) => url("GET /v1/changes", { of, node });

/**
 * Returns a value that follows from a stream of JSON lines.
 * @template T
 * @param {string} address
 * @param {AbortSignal} signal
 * @param {() => T | undefined} initial
 * @param {(value: T, line: any) => T} add
 * @returns {Resource<T>}
 */
export function stream(address, signal, initial, add) {
  /** @type {Resource<T>} */
  const self = nothing();
  const set = (/** @type {Partial<Resource<T>>} */ fields) => {
    Object.assign(self, fields);
    redraw();
  };
  followLines(address, signal, {
    onOpen: () => set({ value: initial(), error: null }),
    onItem: (item) => set({ value: add(/** @type {T} */ (self.value), item) }),
    onEnd: (error) => set({ error }),
  });
  return self;
}

/** Adds an entry to a list that has the newest first. @type {<T>(entries: T[], entry: T) => T[]} */
export function prepend(entries, entry) {
  if (entries.unshift(entry) > ENTRIES_MAX) entries.pop();
  return entries;
}

/** Returns a function that loads all VMs, by their changes. A VM without one stays the same object. */
function vmLoader() {
  /** @type {Map<string, Vm>} */
  const known = new Map();
  let since = "";
  /** Nodes of older releases have only the whole list. @param {unknown} error */
  async function whole(error) {
    if (failureOf(error).kind !== "not_found") throw error;
    return { version: "", is_whole: true, vms: await request("GET /v1/vms", { stale: true }), deleted: [] };
  }
  return async () => {
    const changes = await request("GET /v1/vm-changes", { since }).catch(whole);
    if (changes.is_whole) known.clear();
    changes.deleted.forEach((id) => known.delete(id));
    changes.vms.forEach((vm) => known.set(vm.id, vm));
    since = changes.version;
    return [...known.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
  };
}

/** Loads the newest operations. A cluster that is not upgraded yet has none. @param {boolean} running */
export const loadOperations = (running) =>
  request("GET /v1/operations", { running }).catch((error) => (needsUpgrade(error) ? [] : Promise.reject(error)));

/** Loads the projects in which the user has a role. A node of an older release has none. */
export const loadProjects = () =>
  request("GET /v1/projects").catch((error) => (needsUpgrade(error) ? [] : Promise.reject(error)));

/** Starts to follow the cluster. @param {() => void} onChange Is called whenever the page may have to change. */
export function start(onChange) {
  const { signal } = login;
  draw = onChange;
  let version = "";
  async function loadCluster() {
    const cluster = await request("GET /v1/cluster", { stale: true, digest: false });
    // The list of VMs depends on the log, and on the nodes that answer. Without a leader, guests also start and end
    // without a change of the log.
    const before = version;
    version = JSON.stringify([cluster.applied, cluster.leader, cluster.nodes.map((node) => node.state)]);
    if (version !== before || cluster.leader === null) announce("state");
    return cluster;
  }
  // A leader that answers too late appears as none, and no notice follows when it is quick again.
  const afterMs = (/** @type {Api["ClusterView"]} */ cluster) => cluster.leader === null && RETRY_MS;
  state.cluster = resource(loadCluster, signal, { follows: changesOf("cluster"), afterMs });
  state.vms = resource(vmLoader(), signal, { on: /^state$/ });
  state.cordons = resource(() => request("GET /v1/cluster/cordons"), signal, { on: /^state$/ });
  state.operations = resource(() => loadOperations(true), signal, { on: /^state$/ });
  state.caller = resource(() => request("GET /v1/caller"), signal, { on: /^state$/ });
  // The node sums up all VMs for this list, so it does not follow each change of the state.
  state.projects = resource(loadProjects, signal, { on: /^client / });
  followLines(url("GET /v1/events/watch", { stale: true, last: ENTRIES_MAX }), signal, {
    onOpen() {
      Object.assign(state, { events: [], isLive: true, error: null });
      reloadAll();
    },
    onItem(event) {
      prepend(state.events, event);
      announce(event.kind);
      redraw();
    },
    onEnd(error) {
      Object.assign(state, { isLive: false, error });
      redraw();
    },
  });
}

/** Returns the nodes of the cluster, or none before they are loaded. */
export const nodes = () => state.cluster.value?.nodes ?? [];
export const vms = () => state.vms.value ?? [];

/** Returns true while the dashboard reaches no node, so that all it shows is from the past. */
export const isOffline = () => Boolean(state.error ?? state.cluster.error);

/** Returns false while the cluster accepts no changes. */
export const hasMajority = () => state.cluster.value?.leader !== null;

/** Returns the state of a host, as far as the dashboard can know it. @param {Host} node */
export const stateOfHost = (node) => (isOffline() ? "unknown" : node.state);

/** Returns the site of a host, or else its zone. @param {Host} node */
export const siteOf = (node) => node.labels.site ?? node.labels.zone ?? "";

/** Returns the project of a VM or volume. @param {string} name */
export const projectOf = (name) => name.split(".")[1] ?? DEFAULT_PROJECT;

/**
 * Returns false if the user lacks a role: in a project, in any of `ALL_PROJECTS`, or else for the whole cluster.
 * Nodes of older releases tell only one role, or none.
 * @type {(role: Role, project?: string) => boolean}
 */
export function may(role, project) {
  const caller = state.caller.value;
  const grants = caller?.grants?.length ? caller.grants : [{ role: caller?.role ?? "admin", project: null }];
  const holding = grants.filter(
    (grant) => grant.project == null || grant.project === project || project === ALL_PROJECTS,
  );
  return holding.some((grant) => ROLES.indexOf(grant.role) >= ROLES.indexOf(role));
}

/** Returns true if the user has roles only in projects. Nodes then refuse all requests about hosts and the cluster. */
export const isConfined = () => !may("viewer");

/** Returns true if the cluster has a project besides `default`, or a quota. */
export function hasProjects() {
  const isInUse = (/** @type {Api["ProjectView"]} */ { definition: project }) =>
    project.name !== DEFAULT_PROJECT || (project.vms ?? project.vcpus ?? project.memory ?? project.disk) != null;
  return isConfined() || Boolean(state.projects.value?.some(isInUse)) || vms().some(({ name }) => name.includes("."));
}

/** Follows the resources that VMs use, by the id of each. @param {AbortSignal} signal */
export function usageOfVms(signal) {
  const load = async () => new Map((await request("GET /v1/usage")).map((usage) => [usage.vm, usage]));
  return resource(load, signal, { afterMs: () => USAGE_EVERY_MS });
}

/** @type {WeakMap<Host[], Map<number, string>>} */
const names = new WeakMap();

/** Returns the name of a host. Hosts of one name also get their numbers. @param {number} id */
export function hostName(id) {
  const all = nodes();
  if (!names.has(all)) {
    const named = Map.groupBy(all, (node) => node.name);
    const name = (/** @type {Host} */ { name, id }) =>
      named.get(name)?.length === 1 ? (name ?? "") : name ? `${name} (${id})` : "";
    names.set(all, new Map(all.map((node) => [node.id, name(node)])));
  }
  return names.get(all)?.get(id) || `host ${id}`;
}

/** Returns the word by which a command takes a host. @param {number | string | null | undefined} id */
export function hostWord(id) {
  if (id == null || id === "") return null;
  const name = hostName(Number(id));
  return /^[a-z][\w.-]*$/i.test(name) && name !== "all" ? name : String(id);
}

/** @type {WeakMap<Vm[], Map<number | null | undefined, Vm[]>>} */
const placed = new WeakMap();

/** Returns the VMs of a host. @param {number} id */
export function vmsOn(id) {
  const all = vms();
  if (!placed.has(all))
    placed.set(
      all,
      Map.groupBy(all, (vm) => vm.node),
    );
  return placed.get(all)?.get(id) ?? [];
}
