// Data of the cluster that pages share, and the rules for loading it again.
//
// One stream of events drives all loads. Only figures without events are loaded on a timer. A hidden tab loads nothing.

import { followLines, get } from "./api.js";

/** Most events and audit entries that a page keeps. */
export const ENTRIES_MAX = 1000;
/** Shortest time between two loads of one resource, so that a burst of events causes few requests. */
const LOAD_GAP_MS = 400;
/** Wait before a failed load is repeated. */
const RETRY_MS = 3000;
/** A cluster without a quorum cannot record events, so its state is also loaded at this interval. */
const CLUSTER_EVERY_MS = 10_000;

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
 * the value. It is loaded again after each event whose kind matches `on`, and `everyMs(value)` after the last load.
 */
export function resource(source, signal, { on, everyMs } = {}) {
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
    const mayPass = self.error && !["forbidden", "not_found"].includes(self.error.kind);
    const waitMs = mayPass ? RETRY_MS : everyMs?.(self.value);
    if (waitMs) timer = setTimeout(want, waitMs);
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
  want();
  return self;
}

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
  state.cluster = resource("/v1/cluster?stale=true", signal, { on: /./, everyMs: () => CLUSTER_EVERY_MS });
  // Short phases, such as `preparing`, may end without an event.
  const isChanging = (vm) => vm.desired.deleting || ["preparing", "stopping"].includes(vm.phase);
  const everyMs = (vms) => vms?.some(isChanging) && RETRY_MS;
  state.vms = resource("/v1/vms?stale=true", signal, { on: /^(vm|node|settings|events) /, everyMs });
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
