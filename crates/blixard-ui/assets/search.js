// The search over all pages, items and actions.

import { openDialog } from "./actions.js";
import { request } from "./api.js";
import { h, patch } from "./dom.js";
import { labels } from "./format.js";
import { icon } from "./icons.js";
import { hostName, isConfined, nodes, vms } from "./state.js";
import { natural } from "./table.js";
import { vmAddresses, vmState } from "./vm/state.js";

const SHOWN_MAX = 10;

/** @typedef {{ picture: import("./icons.js").IconName, name: string, detail: string, to?: string, run?: () => void }} Entry An entry leads to an address, or runs an action. */

/** Loads the things that no page keeps. @returns {Promise<Entry[]>} */
async function otherEntries() {
  /** @type {(picture: Entry["picture"], kind: string, page: string, list: Promise<{ name: string }[]>) => Promise<Entry[]>} */
  const named = async (picture, detail, page, list) =>
    (await list.catch(() => [])).map(({ name }) => ({ picture, name, detail, to: page + encodeURIComponent(name) }));
  const lists = [
    named("image", "image", "images?q=", request("GET /v1/images", { stale: true })),
    named("volume", "volume", "volumes?q=", request("GET /v1/volumes")),
    named("network", "network", "lans?q=", request("GET /v1/lans")),
    isConfined() ? [] : named("document", "document", "documents/", request("GET /v1/documents")),
  ];
  return (await Promise.all(lists)).flat();
}

/** Returns the first entries in an order, and does not sort the others. @type {(all: Entry[], compare: (a: Entry, b: Entry) => number) => Entry[]} */
function first(all, compare) {
  /** @type {Entry[]} */
  let best = [];
  for (const entry of all) {
    if (best.length < SHOWN_MAX || compare(entry, best[SHOWN_MAX - 1]) < 0)
      best = [...best, entry].sort(compare).slice(0, SHOWN_MAX);
  }
  return best;
}

/** @param {Entry[]} pages */
export function openSearch(pages) {
  /** @type {(vm: Vm) => Entry} */
  const ofVm = (vm) => {
    const about = [vmState(vm), vm.node != null && hostName(vm.node), vm.image, ...vmAddresses(vm)];
    const detail = [...about, ...labels(vm.options?.labels ?? {}), vm.options?.description].filter(Boolean).join(" · ");
    return { picture: "vm", name: vm.name, detail, to: `vms/${vm.name}` };
  };
  /** @type {(node: Host) => Entry} */
  const ofHost = ({ id, addresses, labels: own }) => {
    const detail = ["host", ...labels(own), ...addresses].join(" · ");
    return { picture: "host", name: hostName(id), detail, to: `nodes/${id}` };
  };
  const hosts = isConfined() ? [] : nodes();
  const [dialog, entries] = [openDialog("search"), [...pages, ...hosts.map(ofHost), ...vms().map(ofVm)]];
  let [text, position] = ["", 0];
  /** @type {(words: string[]) => Entry[]} */
  let actionsFor = () => [];

  function find() {
    const words = text.toLowerCase().split(" ").filter(Boolean);
    if (!text) return entries.slice(0, SHOWN_MAX);
    function rank(/** @type {Entry} */ entry) {
      const name = entry.name.toLowerCase();
      const wanted = words.join(" ");
      if (name.includes(wanted)) return name === wanted ? 0 : name.startsWith(wanted) ? 1 : 2;
      return words.every((word) => name.includes(word)) ? 3 : 4;
    }
    const matches = (/** @type {Entry} */ { name, detail }) =>
      words.every((word) => `${name} ${detail}`.toLowerCase().includes(word));
    const isOnlyInDetail = (/** @type {Entry} */ entry) => Number(rank(entry) === 4);
    // Enter after any part of the name of a VM must open its page, and not begin an action on it.
    const isAction = (/** @type {Entry} */ entry) => Number(Boolean(entry.run));
    const found = [...entries, ...actionsFor(words)].filter(matches);
    return first(
      found,
      (a, b) =>
        isOnlyInDetail(a) - isOnlyInDetail(b) ||
        isAction(a) - isAction(b) ||
        rank(a) - rank(b) ||
        natural(a.name, b.name),
    );
  }

  /** @param {Entry} entry */
  function go({ to, run }) {
    dialog.close();
    if (run) run();
    else location.hash = `#/${to}`;
  }

  function draw() {
    const found = find();
    function onkeydown(/** @type {KeyboardEvent} */ event) {
      const step = { ArrowDown: 1, ArrowUp: found.length - 1 }[event.key];
      if (step !== undefined) position = (position + step) % (found.length || 1);
      else if (event.key === "Enter" && found[position]) go(found[position]);
      else return;
      event.preventDefault();
      draw();
    }
    function oninput(/** @type {{ target: HTMLInputElement }} */ { target }) {
      [text, position] = [target.value.trim(), 0];
      draw();
    }
    const items = found.map((entry, index) => {
      const attributes = { id: `found-${index}`, role: "option", "aria-selected": `${index === position}` };
      return h(
        "li",
        { ...attributes, onclick: () => go(entry) },
        icon(entry.picture),
        h("strong", entry.name),
        h("span.hint", entry.detail),
      );
    });
    const list = {
      role: "combobox",
      "aria-expanded": "true",
      "aria-controls": "found",
      "aria-activedescendant": `found-${position}`,
    };
    const placeholder = "A VM, host, address, label or page, or an action such as “migrate web”";
    patch(
      dialog,
      h("h2.unseen", { id: "dialog-title" }, "Search"),
      h("input", { ...list, "aria-label": "Search", placeholder, oninput, onkeydown }),
      h("ul", { id: "found", role: "listbox", "aria-label": "Results" }, items),
      found.length === 0 && h("p.empty", "Nothing matches."),
    );
  }

  dialog.onclick = ({ target }) => void (target === dialog && dialog.close());
  draw();
  dialog.showModal();
  import("./setup/search-actions.js").then((loaded) => {
    actionsFor = loaded.actionsFor;
    draw();
  });
  otherEntries().then((others) => {
    entries.push(...others);
    draw();
  });
}
