// Published ports of a VM, as text and as links.

import { h } from "../dom.js";
import { NONE, port } from "../format.js";
import { hostName, nodes } from "../state.js";

const PUBLISHED = /^(?:(\[.*?\]|[^:@]*):)?(\d+):(\d+)(?:\/(tcp|udp))?(?:@(.*))?$/;
/** Ports of guests with services that no browser speaks: ssh, mail, DNS, file sharing, databases and remote desktops. */
const NOT_WEB = [22, 25, 53, 143, 445, 587, 993, 3306, 3389, 5432, 5900, 6379, 27017];
const HTTPS = [443, 8443];

/** Splits a port in the form of `--publish`. @param {string} text */
export function parsePort(text) {
  const [, address = "", hostPort = "", guestPort = "", protocol = "tcp", at = ""] = PUBLISHED.exec(text) ?? [];
  return { address, hostPort, guestPort, protocol, at };
}

/** Returns a host that listens on a port. @type {(vm: Vm, at: string) => Host | undefined} */
function listener(vm, at) {
  const [key, value] = at.split(/=(.*)/s);
  const listens = (/** @type {Host} */ node) => {
    if (value !== undefined) return node.labels[key] === value && node.state === "ready";
    return node.id === (/^\d+$/.test(at) ? Number(at) : vm.node);
  };
  return nodes().find(listens);
}

/** @type {(vm: Vm, text: string) => Content} */
function portLink(vm, text) {
  const { address, hostPort, guestPort, protocol, at } = parsePort(text);
  const shown = /^\d+$/.test(at) ? text.replace(/@\d+$/, () => `@${hostName(Number(at))}`) : text;
  const isEverywhere = ["", "0.0.0.0", "[::]"].includes(address);
  const host = isEverywhere ? listener(vm, at)?.addresses[0]?.replace(/:\d+$/, "") : address;
  // A port of the loopback address is open only to programs on that host.
  const isLocal = !isEverywhere && /^(127\.|\[::1\])/.test(address);
  if (!host || isLocal || protocol !== "tcp" || NOT_WEB.includes(Number(guestPort))) return h("span.tag", shown);
  const href = `${HTTPS.includes(Number(guestPort)) ? "https" : "http"}://${host}:${hostPort}/`;
  return h("a.tag", { href, target: "_blank", rel: "noreferrer", title: href }, shown);
}

/** Describes the published ports of a VM. Those that a browser may speak to are links. @param {Vm} vm */
export function portLinks(vm) {
  const all = vm.options?.network?.publish ?? vm.publish.map(port);
  return all.length ? h("span.tags", ...all.map((text) => portLink(vm, text))) : NONE;
}
