// Logs in, and shows the page that the address names.

import { problem, setClusterFlags } from "./actions.js";
import { failureOf, logIn, login } from "./api.js";
import { h, patch } from "./dom.js";
import { followImports } from "./imports.js";
import { closeMenu, side } from "./navigation.js";
import { alarm } from "./overview/quorum.js";
import { backupsPage } from "./pages/backups.js";
import { documentPage, documentsPage } from "./pages/documents.js";
import { hostPage } from "./pages/host.js";
import { hostsPage } from "./pages/hosts.js";
import { imagesPage } from "./pages/images.js";
import { auditPage, eventsPage } from "./pages/journal.js";
import { lansPage } from "./pages/lans.js";
import { logsPage } from "./pages/logs.js";
import { networkPage } from "./pages/network.js";
import { overviewPage } from "./pages/overview.js";
import { settingsPage } from "./pages/settings.js";
import { tasksPage } from "./pages/tasks.js";
import { trafficPage } from "./pages/traffic.js";
import { usersPage } from "./pages/users.js";
import { vmPage } from "./pages/vm.js";
import { vmsPage } from "./pages/vms.js";
import { volumesPage } from "./pages/volumes.js";
import { openSearch } from "./search.js";
import { start } from "./state.js";

/** @typedef {[address: string, title: string, page: Page]} SectionTab */
/** @typedef {import("./navigation.js").Entry & { tabs: SectionTab[] }} Section */

/** @type {(title: string, picture: import("./icons.js").IconName, ...tabs: SectionTab[]) => Section} */
const section = (title, picture, ...tabs) => ({ title, picture, address: tabs[0][0], tabs });
const HOSTS = section(
  "Hosts",
  "host",
  ["hosts", "Hosts", hostsPage],
  ["network", "Paths", networkPage],
  ["transfers", "Traffic", trafficPage],
);
const VMS = section("VMs", "vm", ["vms", "VMs", vmsPage]);
const DOCUMENTS = section("Documents", "document", ["documents", "Documents", documentsPage]);
const GROUPS = [
  [
    section("Overview", "overview", ["nodes", "Overview", overviewPage]),
    HOSTS,
    VMS,
    section("Images", "image", ["images", "Images", imagesPage]),
    section("Volumes", "volume", ["volumes", "Volumes", volumesPage]),
    section("Backups", "backup", ["backups", "Backups", backupsPage]),
    section("Networks", "network", ["lans", "Networks", lansPage]),
  ],
  [
    section("Tasks", "tasks", ["tasks", "Tasks", tasksPage]),
    section(
      "Logs",
      "logs",
      ["events", "Events", eventsPage],
      ["logs", "Hosts and guests", logsPage],
      ["audit", "Audit log", auditPage],
    ),
    DOCUMENTS,
    section("Users", "user", ["users", "Users", usersPage]),
    section("Settings", "settings", ["settings", "Settings", settingsPage]),
  ],
];
const SECTIONS = GROUPS.flat();
/** Pages of one item, with their sections, by the first part of the address. @type {Map<string, [Section, Page]>} */
const ITEM_PAGES = new Map([
  ["nodes", [HOSTS, hostPage]],
  ["vms", [VMS, vmPage]],
  ["documents", [DOCUMENTS, documentPage]],
]);
const root = /** @type {HTMLElement} */ (document.getElementById("app"));
const focusHeading = () => root.querySelector("h1")?.focus();
const search = () =>
  openSearch(
    SECTIONS.flatMap(({ tabs, picture }) => tabs.map(([to, name]) => ({ to, name, picture, detail: "page" }))),
  );
/** @type {{ section: Section, tab?: SectionTab, controller: AbortController, key: string, view: () => Content } | undefined} */
let current;

function open() {
  const [, first, ...rest] = location.hash.split("?")[0].split("/").filter(Boolean);
  const item = rest.length > 0 ? ITEM_PAGES.get(first) : undefined;
  const isWanted = (/** @type {SectionTab} */ [address]) => address === first;
  const section = item?.[0] ?? SECTIONS.find(({ tabs }) => tabs.some(isWanted)) ?? SECTIONS[0];
  const tab = section.tabs.find(isWanted) ?? section.tabs[0];

  current?.controller.abort();
  const controller = new AbortController();
  const view = (item?.[1] ?? tab[2])(controller.signal, ...rest);
  current = { section, tab: item ? undefined : tab, controller, key: location.hash, view };
  document.title = [item && rest[0], tab[1], "Blixard"].filter(Boolean).join(" · ");
  closeMenu();
  draw();
}

/** @type {(section: Section, shown: SectionTab) => Described} */
function tabBar({ title, tabs }, shown) {
  const link = (/** @type {SectionTab} */ tab) =>
    h("a", { href: `#/${tab[0]}`, "aria-current": tab === shown && "page" }, tab[1]);
  return h("nav.tabs", { "aria-label": title }, tabs.map(link));
}

function draw() {
  if (login.signal.aborted || !current) return;
  const { section, tab, key, view } = current;
  const [header, ...content] = /** @type {Content[]} */ (view());
  patch(
    root,
    h("button.skip", { onclick: focusHeading }, "Skip to the content"),
    side(GROUPS, section, search),
    h(
      "main",
      { key, "data-page": key },
      header,
      alarm(),
      tab && section.tabs.length > 1 && tabBar(section, tab),
      content,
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
