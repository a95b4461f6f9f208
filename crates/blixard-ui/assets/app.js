// Logs in, and shows the page that the address names.

import { problem, setClusterFlags } from "./actions.js";
import { failureOf, logIn, logOut, login } from "./api.js";
import { h, patch } from "./dom.js";
import { icon } from "./icons.js";
import { followImports } from "./imports.js";
import { backupsPage } from "./pages/backups.js";
import { documentPage, documentsPage } from "./pages/documents.js";
import { hostPage } from "./pages/host.js";
import { imagesPage } from "./pages/images.js";
import { auditPage, eventsPage } from "./pages/journal.js";
import { lansPage } from "./pages/lans.js";
import { logsPage } from "./pages/logs.js";
import { networkPage } from "./pages/network.js";
import { overviewPage, quorum } from "./pages/overview.js";
import { settingsPage } from "./pages/settings.js";
import { taskCount, tasksPage } from "./pages/tasks.js";
import { transfersPage } from "./pages/transfers.js";
import { usersPage } from "./pages/users.js";
import { vmPage } from "./pages/vm.js";
import { vmsPage } from "./pages/vms.js";
import { volumesPage } from "./pages/volumes.js";
import { openSearch } from "./search.js";
import { redraw, start, state } from "./state.js";
import { badge } from "./widgets.js";

/**
 * Sections in their groups: first part of the address, title, icon, page, and page of one item.
 * @type {[string, string, import("./icons.js").IconName, Page, Page?][][]}
 */
const GROUPS = [
  [
    ["nodes", "Overview", "overview", overviewPage, hostPage],
    ["vms", "VMs", "vm", vmsPage, vmPage],
    ["images", "Images", "image", imagesPage],
    ["volumes", "Volumes", "volume", volumesPage],
    ["backups", "Backups", "backup", backupsPage],
    ["lans", "Networks", "network", lansPage],
    ["documents", "Documents", "document", documentsPage, documentPage],
  ],
  [
    ["tasks", "Tasks", "tasks", tasksPage],
    ["transfers", "Transfers", "transfer", transfersPage],
    ["network", "Paths", "paths", networkPage],
    ["logs", "Logs", "logs", logsPage],
    ["events", "Events", "events", eventsPage],
  ],
  [
    ["audit", "Audit log", "shield", auditPage],
    ["users", "Users", "user", usersPage],
    ["settings", "Settings", "settings", settingsPage],
  ],
];
const SECTIONS = GROUPS.flat();
const root = /** @type {HTMLElement} */ (document.getElementById("app"));
const focusHeading = () => root.querySelector("h1")?.focus();
const search = () => openSearch(SECTIONS.map(([to, name, picture]) => ({ to, name, picture, detail: "page" })));
/** @type {{ section: string, controller: AbortController, key: string, view: () => Content } | undefined} */
let current;
let isMenuOpen = false;

function open() {
  const [, first, ...rest] = location.hash.split("?")[0].split("/").filter(Boolean);
  const [section, title, , listPage, itemPage] = SECTIONS.find(([part]) => part === first) ?? SECTIONS[0];
  const [page, controller] = [(rest.length > 0 && itemPage) || listPage, new AbortController()];
  current?.controller.abort();
  current = { section, controller, key: location.hash, view: page(controller.signal, ...rest) };
  document.title = [page === itemPage && rest[0], title, "Blixard"].filter(Boolean).join(" · ");
  isMenuOpen = false;
  draw();
}

function side() {
  const tasks = taskCount();
  const link = (/** @type {(typeof SECTIONS)[0]} */ [section, title, picture]) =>
    h(
      "a",
      { href: `#/${section}`, "aria-current": section === current?.section && "page" },
      icon(picture),
      title,
      section === "tasks" && tasks > 0 && h("span.count", tasks),
    );
  function toggle() {
    isMenuOpen = !isMenuOpen;
    redraw();
  }
  const user = state.caller.value;
  return h(
    "header.side",
    { class: isMenuOpen && "open" },
    h("a.brand", { href: "#/" }, h("img", { src: "icon.svg", alt: "" }), "Blixard"),
    h(
      "button.find",
      { onclick: search, "aria-label": "Search", "aria-keyshortcuts": "/" },
      icon("search"),
      h("span", "Search"),
      h("kbd", "/"),
    ),
    h("button.toggle", { onclick: toggle, "aria-label": "Menu", "aria-expanded": `${isMenuOpen}` }, icon("menu")),
    h("nav", { "aria-label": "Sections" }, ...GROUPS.map((group) => h("div", group.map(link)))),
    h(
      "div.user",
      user && h("div", h("strong", user.name), h("div.hint", user.role)),
      h("div.connection", { role: "status" }, badge(state.isLive ? "live" : state.error ? "offline" : "connecting")),
      h("button.leave", { onclick: () => logOut().catch(() => location.reload()) }, "Log out"),
    ),
  );
}

function draw() {
  if (login.signal.aborted || !current) return;
  const cluster = state.cluster.value;
  patch(
    root,
    h("button.skip", { onclick: focusHeading }, "Skip to the content"),
    side(),
    h(
      "main",
      { key: current.key },
      state.error && problem({ message: `this page may be out of date: ${state.error.message}` }),
      cluster?.leader === null && quorum(cluster),
      current.view(),
    ),
  );
}

/** @type {(title: string, error: Failure) => void} */
function showAlone(title, error) {
  current?.controller.abort();
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  patch(root, h("main.alone", h("h1", title), problem(error)));
}

addEventListener("hashchange", () => {
  if (location.hash.startsWith("#token=")) return location.reload();
  if (!current) return;
  open();
  scrollTo(0, 0);
  focusHeading();
});
addEventListener("keydown", (event) => {
  const isTyping = /** @type {Element} */ (event.target).closest("input, textarea, select, dialog");
  if (event.key !== "/" || isTyping || !current || login.signal.aborted) return;
  event.preventDefault();
  search();
});
document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "system";
try {
  setClusterFlags((await logIn()).flags);
  login.signal.onabort = () => showAlone("Your login has ended", login.signal.reason);
  start(draw);
  followImports();
  open();
} catch (error) {
  showAlone("Blixard", failureOf(error));
}
