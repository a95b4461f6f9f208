// Domains of a VM, as links with the state of their certificates.

import { request } from "../api.js";
import { h } from "../dom.js";
import { resource } from "../state.js";
import { hint, moment } from "../widgets.js";

/** Time after which a certificate may have changed without an event. */
const RELOAD_MS = 5000;

/** @param {Api["DomainView"]} domain */
function certificateState({ certificate, protocol, is_ordering }) {
  if (protocol === "tls") return "with the guest's certificate";
  if (!certificate) return h("span.badge.warn", is_ordering ? "ordering a certificate" : "no certificate");
  if (certificate.expires_at <= Date.now()) return h("span.badge.bad", "certificate expired");
  return ["certificate until ", moment(certificate.expires_at)];
}

/** @param {Api["DomainView"]} domain */
function domainLink(domain) {
  const link = h("a", { href: `https://${domain.name}/`, target: "_blank", rel: "noreferrer" }, domain.name);
  return h("div", link, ", ", certificateState(domain), domain.problem && hint(domain.problem));
}

/**
 * Returns a function that describes the domains of a VM. It loads them only for a VM that has some.
 * @param {AbortSignal} signal
 * @returns {(vm: Vm) => Content}
 */
export function followDomains(signal) {
  /** @type {{ value?: Api["DomainView"][] | null } | undefined} */
  let domains;
  return (vm) => {
    if (!vm.options?.network?.domains?.length) return null;
    domains ??= resource(() => request("GET /v1/domains"), signal, { afterMs: () => RELOAD_MS });
    return domains.value?.filter(({ vms }) => vms.includes(vm.name)).map(domainLink);
  };
}
