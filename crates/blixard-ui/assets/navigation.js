// The bar at the side: the sections, and the hosts with their VMs.

import { logOut } from "./api.js";
import { h } from "./dom.js";
import { roleText } from "./format.js";
import { icon } from "./icons.js";
import { runningCount } from "./pages/operations.js";
import { hostName, isConfined, isOffline, nodes, redraw, state, stateOfHost, vmsOn } from "./state.js";
import { natural } from "./table.js";
import { vmState } from "./vm/state.js";
import { badge, dot } from "./widgets.js";

/** Most hosts in the tree, and most VMs below each. The lists and the search have the others. */
const HOSTS_MAX = 12;
const VMS_MAX = 6;

/** @typedef {{ title: string, picture: import("./icons.js").IconName, address: string }} Entry */

let isOpen = false;

/** Closes the menu that a narrow screen has in place of the bar. */
export function closeMenu() {
  isOpen = false;
}

/** @type {(address: string, ...content: Content[]) => Described} */
function treeLink(address, ...content) {
  const isShown = `${location.hash.split("?")[0]}/`.startsWith(`${address}/`);
  return h("a", { key: address, href: address, class: isShown && "shown" }, content);
}

/** @param {Host} node */
function branch(node) {
  const own = vmsOn(node.id);
  const leaves = own
    .slice(0, VMS_MAX)
    .sort((a, b) => natural(a.name, b.name))
    .map((vm) => treeLink(`#/vms/${vm.name}`, dot(vmState(vm)), h("span", vm.name)));
  const more = own.length > VMS_MAX && h("a", { href: `#/nodes/${node.id}` }, `and ${own.length - VMS_MAX} more`);
  return h(
    "li",
    { key: node.id },
    treeLink(`#/nodes/${node.id}`, icon("host"), h("span", hostName(node.id)), dot(stateOfHost(node))),
    h("div", leaves, more),
  );
}

/** Describes the hosts, those with a problem first if not all fit. */
function tree() {
  const all = isConfined() ? [] : nodes();
  const shown = [...all.filter((node) => node.state !== "ready"), ...all.filter((node) => node.state === "ready")]
    .slice(0, HOSTS_MAX)
    .sort((a, b) => natural(hostName(a.id), hostName(b.id)));
  const more = all.length > HOSTS_MAX && h("li", h("a", { href: "#/hosts" }, `and ${all.length - HOSTS_MAX} more`));
  return h("nav.tree", { "aria-label": "Hosts and their VMs" }, h("ul", shown.map(branch), more));
}

/** @param {Api["ClientView"]} user */
const rolesOf = ({ role, grants }) => [...new Set(grants?.map(roleText))].join(", ") || role;

/** @type {(groups: Entry[][], current: Entry, search: () => void) => Described} */
export function side(groups, current, search) {
  const running = runningCount();
  const link = (/** @type {Entry} */ entry) =>
    h(
      "a",
      { href: `#/${entry.address}`, "aria-current": entry === current && "page" },
      icon(entry.picture),
      entry.title,
      entry.address === "operations" && running > 0 && h("span.count", running),
    );
  function toggle() {
    isOpen = !isOpen;
    redraw();
  }
  const user = state.caller.value;
  return h(
    "header.side",
    { class: isOpen && "open" },
    h("a.brand", { href: "#/" }, h("img", { src: "icon.svg", alt: "" }), "Blixard"),
    h(
      "button.find",
      { onclick: search, "aria-label": "Search", "aria-keyshortcuts": "/" },
      icon("search"),
      h("span", "Search"),
      h("kbd", "/"),
    ),
    h("button.toggle", { onclick: toggle, "aria-label": "Menu", "aria-expanded": `${isOpen}` }, icon("menu")),
    h("nav.sections", { "aria-label": "Sections" }, ...groups.map((group) => h("div", group.map(link)))),
    tree(),
    h(
      "div.user",
      user && h("div", h("strong", user.name), " ", h("span.hint", rolesOf(user))),
      h("div.connection", { role: "status" }, badge(isOffline() ? "offline" : state.isLive ? "live" : "connecting")),
      h("button.leave", { onclick: () => logOut().catch(() => location.reload()) }, "Log out"),
    ),
  );
}
