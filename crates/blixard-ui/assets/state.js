// Data of the cluster that pages share, and the rules for loading it again.
//
// Events and notices of changes drive all loads. Only a failed load is repeated on a timer. A hidden tab loads nothing.

import { followLines, get } from "./api.js";

/** Most events and audit entries that a page keeps. */
export const ENTRIES_MAX = 1000;
/** Shortest time between two loads of one resource, so that a burst of events causes few requests. */
const LOAD_GAP_MS = 400;
/** Wait before a failed load is repeated. */
const RETRY_MS = 3000;

const changes = new EventTarget();
const announce = (kind) => changes.dispatchEvent(new CustomEvent("change", { detail: kind }));
let draw = () => {};
let isDrawPending = false;

/** Events, newest first, and the reason why their stream is closed. `start` adds the resources `cluster` and `vms`. */
export const state = { events: [], isLive: false, error: null };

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

/**
 * Returns `{ value, error }`, and keeps it current until `signal` aborts. `source` is a path or a function that loads
 * the value. It is loaded again after each event whose kind matches `on`, and after each notice of the stream at
 * `follows`. A load is repeated when it fails, or when `isPartial(value)`.
 */
export function resource(source, signal, { on, follows, isPartial } = {}) {
  const self = { value: undefined, error: null };
  let [isWanted, isLoading, timer] = [false, false, 0];
  async function load() {
    if (!isWanted || isLoading || document.hidden || signal.aborted) return;
    [isWanted, isLoading] = [false, true];
    clearTimeout(timer);
    try {
      self.value = await (typeof source === "string" ? get(source) : source());
      self.error = null;
    } catch (error) {
      self.error = error;
    }
    redraw();
    const mayPass = self.error ? !["forbidden", "not_found"].includes(self.error.kind) : isPartial?.(self.value);
    if (mayPass) timer = setTimeout(want, RETRY_MS);
    await new Promise((resume) => setTimeout(resume, LOAD_GAP_MS));
    isLoading = false;
    load();
  }
  function want() {
    isWanted = true;
    load();
  }
  changes.addEventListener("change", ({ detail }) => (detail === null || on?.test(detail)) && want(), { signal });
  document.addEventListener("visibilitychange", load, { signal });
  // While the stream is closed, changes may go unnoticed.
  if (follows) followLines(follows, signal, { onOpen() {}, onItem: want, onEnd: want });
  want();
  return self;
}

/** Returns the path of the notices that data has changed on a node, or without one on any. */
export const changesOf = (data, node) => `/v1/changes?of=${data}${node == null ? "" : `&node=${node}`}`;

/** Returns `{ value, error }` for a stream of JSON lines. `add(value, item)` returns the value after each line. */
export function stream(url, signal, initial, add) {
  const self = { value: undefined, error: null };
  const set = (fields) => {
    Object.assign(self, fields);
    redraw();
  };
  followLines(url, signal, {
    onOpen: () => set({ value: initial(), error: null }),
    onItem: (item) => set({ value: add(self.value, item) }),
    onEnd: (error) => set({ error }),
  });
  return self;
}

/** Adds an entry to a list that has the newest first. */
export function prepend(entries, entry) {
  if (entries.unshift(entry) > ENTRIES_MAX) entries.pop();
  return entries;
}

/** Starts to follow the cluster, and calls `onChange` whenever the page may have to change. */
export function start(onChange) {
  const { signal } = new AbortController();
  draw = onChange;
  let version;
  async function loadCluster() {
    const cluster = await get("/v1/cluster?stale=true");
    // The list of VMs depends on the log, and on the nodes that answer. Without a leader, guests also start and end
    // without a change of the log.
    const before = version;
    version = JSON.stringify([cluster.applied, cluster.leader, cluster.nodes.map((node) => node.state)]);
    if (version !== before || cluster.leader === null) announce("state");
    return cluster;
  }
  // A leader that answers too late appears as none, and no notice follows when it is quick again.
  const isPartial = (cluster) => cluster.leader === null;
  state.cluster = resource(loadCluster, signal, { follows: changesOf("cluster"), isPartial });
  state.vms = resource("/v1/vms?stale=true", signal, { on: /^state$/ });
  followLines(`/v1/events/watch?stale=true&last=${ENTRIES_MAX}`, signal, {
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
