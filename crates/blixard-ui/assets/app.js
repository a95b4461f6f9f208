// Logs in, and shows the page that the address names.

import { problem, setClusterFlags } from "./actions.js";
import { failureOf, logIn, login, offersSignOn } from "./api.js";
import { h, patch } from "./dom.js";
import { followImports } from "./imports.js";
import { manualLinkOf } from "./manual.js";
import { closeMenu, side } from "./navigation.js";
import { alarm } from "./overview/quorum.js";
import { backupsPage } from "./pages/backups.js";
import { hostPage } from "./pages/host.js";
import { hostsPage } from "./pages/hosts.js";
import { imagesPage } from "./pages/images.js";
import { auditPage, eventsPage } from "./pages/journal.js";
import { logsPage } from "./pages/logs.js";
import { networkPage } from "./pages/network.js";
import { operationsPage } from "./pages/operations.js";
import { overviewPage } from "./pages/overview.js";
import { vmPage } from "./pages/vm.js";
import { vmsPage } from "./pages/vms.js";
import { volumesPage } from "./pages/volumes.js";
import { openSearch } from "./search.js";
import { hasProjects, isConfined, redraw, start, state } from "./state.js";
import { errorText } from "./text.js";
import { loaded } from "./widgets.js";

/** @typedef {[address: string, title: string, page: Page]} SectionTab */
/** @typedef {import("./navigation.js").Entry & { tabs: SectionTab[] }} Section */

/** @type {(title: string, picture: import("./icons.js").IconName, ...tabs: SectionTab[]) => Section} */
const section = (title, picture, ...tabs) => ({ title, picture, address: tabs[0][0], tabs });
/** Returns a page whose code is loaded when it is opened. @type {(title: string, load: () => Promise<Page>) => Page} */
const later =
  (title, load) =>
  (signal, ...parts) => {
    /** @type {Resource<() => Content>} */
    const page = { value: undefined, error: null };
    load()
      .then((open) => (page.value = open(signal, ...parts)))
      .catch((error) => (page.error = failureOf(error)))
      .finally(redraw);
    // The heading has the focus from the start.
    return () =>
      page.value ? page.value() : [h("header.page", h("h1", { tabindex: -1 }, title)), loaded(page, () => null)];
  };
const devicesPage = later("Devices", async () => (await import("./setup/devices.js")).devicesPage);
const poolsPage = later("Pools", async () => (await import("./setup/pools.js")).poolsPage);
const policiesPage = later("Policies", async () => (await import("./setup/policies.js")).policiesPage);
const projectsPage = later("Projects", async () => (await import("./setup/projects.js")).projectsPage);
const documentPage = later("Document", async () => (await import("./setup/documents.js")).documentPage);
const documentsPage = later("Documents", async () => (await import("./setup/documents.js")).documentsPage);
const lansPage = later("Networks", async () => (await import("./setup/lans.js")).lansPage);
const settingsPage = later("Settings", async () => (await import("./setup/settings.js")).settingsPage);
const trafficPage = later("Hosts", async () => (await import("./setup/traffic.js")).trafficPage);
const trashPage = later("Trash", async () => (await import("./setup/trash.js")).trashPage);
const usersPage = later("Users", async () => (await import("./setup/users.js")).usersPage);

const HOSTS = section(
  "Hosts",
  "host",
  ["hosts", "Hosts", hostsPage],
  ["pools", "Pools", poolsPage],
  ["devices", "Devices", devicesPage],
  ["network", "Paths", networkPage],
  ["transfers", "Traffic", trafficPage],
);
const VMS = section("VMs", "vm", ["vms", "VMs", vmsPage]);
const DOCUMENTS = section("Documents", "document", ["documents", "Documents", documentsPage]);
const PROJECTS = section("Projects", "project", ["projects", "Projects", projectsPage]);
const OPERATIONS = section("Operations", "operations", ["operations", "Operations", operationsPage]);
const OF_GUESTS = [
  VMS,
  section("Images", "image", ["images", "Images", imagesPage]),
  section("Volumes", "volume", ["volumes", "Volumes", volumesPage]),
  section("Backups", "backup", ["backups", "Backups", backupsPage], ["policies", "Policies", policiesPage]),
  section("Networks", "network", ["lans", "Networks", lansPage]),
  section("Trash", "trash", ["trash", "Trash", trashPage]),
];
const GROUPS = [
  [section("Overview", "overview", ["nodes", "Overview", overviewPage]), HOSTS, PROJECTS, ...OF_GUESTS],
  [
    OPERATIONS,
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
/** Sections of a user who has roles only in projects. */
const CONFINED_GROUPS = [
  [PROJECTS, ...OF_GUESTS],
  [OPERATIONS, section("Logs", "logs", ["events", "Events", eventsPage])],
];
const allowedGroups = () => (isConfined() ? CONFINED_GROUPS : GROUPS);
const listedGroups = () => allowedGroups().map((group) => group.filter((entry) => entry !== PROJECTS || hasProjects()));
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
    listedGroups()
      .flat()
      .flatMap(({ tabs, picture }) => tabs.map(([to, name]) => ({ to, name, picture, detail: "page" }))),
  );
/** @type {{ section: Section, tab?: SectionTab, controller: AbortController, key: string, manual: Content, view: () => Content } | undefined} */
let current;
/** Sections from which the open page was chosen. @type {Section[][] | undefined} */
let openedFor;

function open() {
  const [, first, ...rest] = location.hash.split("?")[0].split("/").filter(Boolean);
  openedFor = allowedGroups();
  const sections = openedFor.flat();
  const named = rest.length > 0 ? ITEM_PAGES.get(first) : undefined;
  const item = named && sections.includes(named[0]) ? named : undefined;
  const isWanted = (/** @type {SectionTab} */ [address]) => address === first;
  const section = item?.[0] ?? sections.find(({ tabs }) => tabs.some(isWanted)) ?? sections[0];
  const tab = section.tabs.find(isWanted) ?? section.tabs[0];

  current?.controller.abort();
  const controller = new AbortController();
  const view = (item?.[1] ?? tab[2])(controller.signal, ...rest);
  const manual = item ? manualLinkOf(first, ...rest) : manualLinkOf(tab[0]);
  current = { section, tab: item ? undefined : tab, controller, key: location.hash, manual, view };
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
  // The roles of the user decide which pages exist, and which requests a page may send.
  if (login.signal.aborted || !(state.caller.value ?? state.caller.error)) return;
  if (!current || openedFor !== allowedGroups()) return open();
  const { section, tab, key, manual, view } = current;
  const [heading, ...content] = /** @type {Content[]} */ (view());
  patch(
    root,
    h("button.skip", { onclick: focusHeading }, "Skip to the content"),
    side(listedGroups(), section, search),
    h(
      "main",
      { key, "data-page": key },
      h("div.head", heading, manual),
      alarm(),
      tab && section.tabs.length > 1 && tabBar(section, tab),
      content,
    ),
  );
}

/** @type {(title: string, error: Failure) => Promise<void>} */
async function showAlone(title, error) {
  current?.controller.abort();
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  const show = (/** @type {Content} */ content) => patch(root, h("main.alone", h("h1", title), content));
  show(problem(error));
  if (!(await offersSignOn())) return;
  show([h("p", h("a.sign-in", { href: "/login" }, "Sign in")), h("p.hint", errorText(error))]);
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
try {
  setClusterFlags((await logIn()).flags);
  login.signal.onabort = () => showAlone("Your login has ended", login.signal.reason);
  start(draw);
  followImports();
} catch (error) {
  showAlone("Blixard", failureOf(error));
}
