// Creates a VM with the requests of release 0.2.0, in a cluster that is not upgraded yet.

import { request } from "../../api.js";
import { inMib } from "../../pickers/quantity.js";
import { messageOf } from "../../text.js";

const PORT = /^(?:\[?(.+?)\]?:)?(\d+):(\d+)(?:\/(tcp|udp))?$/;
/** Fields of the form that these requests have. */
const FLAGS = ["vcpus", "memory", "disk", "host", "publish", "ssh-key", "user-data", "screen"];

/** @type {(text: string) => Api["PublishedPort"]} */
function publishedPort(text) {
  const match = PORT.exec(text);
  if (!match) throw new Error(`${text} is no port to publish: write HOST_PORT:GUEST_PORT, as in 8080:80`);
  const [, address = null, host, guest, protocol] = match;
  return {
    host_address: address,
    host_port: Number(host),
    guest_port: Number(guest),
    protocol: protocol === "udp" ? "udp" : "tcp",
  };
}

/**
 * @param {Definition} definition
 * @param {boolean} start
 * @param {import("./properties.js").Property[]} given Properties that the user has set.
 * @param {Failure} refusal The cluster's answer to the definition.
 */
export async function createAsReleased(definition, start, given, refusal) {
  const { name, image, vcpus = 1, screen, first_boot: seed } = definition;
  const newer = given.find(({ flag }) => !FLAGS.includes(flag));
  if (newer) throw new Error(`"${newer.label}" needs an upgraded cluster: ${messageOf(refusal)}`);
  // Such a node does not check them.
  if (seed?.ssh_keys?.join().includes("PRIVATE KEY"))
    throw new Error("this is a private key: paste the file that ends in .pub");

  await request(
    "POST /v1/vms",
    {},
    {
      name,
      image,
      vcpus,
      memory_mib: inMib(definition.memory ?? "512M"),
      disk_mib: definition.disks ? inMib(definition.disks[0].size) : null,
      node: definition.placement?.node,
      publish: definition.network_cards?.[0].publish?.map(publishedPort),
      seed: { user_data: seed?.user_data ?? null, ssh_keys: seed?.ssh_keys ?? [] },
      start: start && !screen,
    },
  );
  if (!screen) return;
  // A screen is no field of the first request. This leaves no VM behind if it is refused.
  await request("POST /v1/vms/{name}/change", { name }, { screen }).catch(async (error) => {
    await request("DELETE /v1/vms/{name}", { name });
    throw error;
  });
  if (start) await request("POST /v1/vms/{name}/start", { name });
}
