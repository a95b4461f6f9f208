// Logs in, and shows the page that the address names.
//
// A page is a function of an `AbortSignal` and the rest of the address. It starts its loads, which end with the signal,
// and returns a function that describes its content.

import { setClusterFlags } from "./actions.js";
import { logIn, logOut } from "./api.js";
import { h, patch } from "./dom.js";
import { clusterPage, nodePage, quorum } from "./pages/cluster.js";
import { documentPage, documentsPage } from "./pages/documents.js";
import { imagesPage } from "./pages/images.js";
import { auditPage, eventsPage } from "./pages/journal.js";
import { networkPage } from "./pages/network.js";
import { settingsPage } from "./pages/settings.js";
import { transfersPage } from "./pages/transfers.js";
import { usersPage } from "./pages/users.js";
import { vmPage } from "./pages/vm.js";
import { vmsPage } from "./pages/vms.js";
import { start, state } from "./state.js";
import { badge, problem } from "./widgets.js";

/** Sections by the first part of their address: title, page, and page of one item. */
const SECTIONS = new Map([
  ["nodes", ["Cluster", clusterPage, nodePage]],
  ["vms", ["VMs", vmsPage, vmPage]],
  ["images", ["Images", imagesPage]],
  ["transfers", ["Transfers", transfersPage]],
  ["network", ["Network", networkPage]],
  ["documents", ["Documents", documentsPage, documentPage]],
  ["events", ["Events", eventsPage]],
  ["audit", ["Audit log", auditPage]],
  ["users", ["Users", usersPage]],
  ["settings", ["Settings", settingsPage]],
]);
const root = document.getElementById("app");
const focusHeading = () => root.querySelector("h1").focus();
let current;

function open() {
  const [, first, ...rest] = location.hash.split("/").filter(Boolean);
  const section = SECTIONS.has(first) ? first : "nodes";
  const [title, listPage, itemPage] = SECTIONS.get(section);
  const hasItem = itemPage && rest.length > 0;
  const controller = new AbortController();
  current?.controller.abort();
  current = {
    section,
    controller,
    key: location.hash,
    view: (hasItem ? itemPage : listPage)(controller.signal, ...rest),
  };
  document.title = [hasItem && rest[0], title, "Blixard"].filter(Boolean).join(" · ");
  draw();
}

function draw() {
  const link = ([section, [title]]) =>
    h("a", { href: `#/${section}`, "aria-current": section === current.section && "page" }, title);
  patch(
    root,
    h("button.skip", { onclick: focusHeading }, "Skip to the content"),
    h(
      "header.side",
      h("div.brand", h("img", { src: "icon.svg", alt: "" }), "Blixard"),
      h("nav", { "aria-label": "Sections" }, [...SECTIONS].map(link)),
      h("div.connection", { role: "status" }, badge(state.isLive ? "live" : state.error ? "offline" : "connecting")),
      h("button.leave", { onclick: () => logOut().catch(() => location.reload()) }, "Log out"),
    ),
    h(
      "main",
      { key: current.key },
      state.error && problem({ message: `this page may be out of date: ${state.error.message}` }),
      state.cluster.value?.leader === null && quorum(state.cluster.value),
      current.view(),
    ),
  );
}

addEventListener("hashchange", () => {
  if (location.hash.startsWith("#token=")) return location.reload();
  if (!current) return;
  open();
  scrollTo(0, 0);
  focusHeading();
});
document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "system";
try {
  setClusterFlags((await logIn()).flags);
  start(draw);
  open();
} catch (error) {
  patch(root, h("main.alone", h("h1", "Blixard"), problem(error)));
}
