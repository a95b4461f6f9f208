// The form that creates a VM.

import { checkbox, choice, command, field, flag, notify, openForm, textField } from "../actions.js";
import { call, get, path } from "../api.js";
import { quote, sentence } from "../format.js";
import { nodes } from "../state.js";

const SIZE = { pattern: "[0-9]+[MGT]", title: "A number with M, G or T, as in 512M or 4G" };
const NAME = { pattern: "[a-z0-9]([a-z0-9\\-]*[a-z0-9])?", maxlength: 63, title: "Lower-case letters, digits and -" };
const PORT = /^(?:\[?(.+?)\]?:)?(\d+):(\d+)(?:\/(tcp|udp))?$/;
/** The policy `on-failure` of the command line is the default of the API. */
const DEFAULT_RESTART = "on-failure";
/** Faults of a node or a cluster without definitions. Older releases have no kind for them. */
const NEEDS_UPGRADE = /no such request in this API|the API has no such path|needs feature level/;

const words = (text) => text.split(/[\s,]+/).filter(Boolean);
const lines = (text) =>
  text
    .split("\n")
    .map((line) => line.trim())
    .filter(Boolean);
const sizeMib = (text) => (text ? parseInt(text, 10) * 1024 ** "MGT".indexOf(text.at(-1)) : null);

function publishedPort(text) {
  const match = PORT.exec(text);
  if (!match) throw new Error(`${text} is no port to publish: write HOST_PORT:GUEST_PORT, as in 8080:80`);
  const [, address = null, host, guest, protocol = "tcp"] = match;
  return { host_address: address, host_port: Number(host), guest_port: Number(guest), protocol };
}

/** Creates the VM with one request, whose content the node checks. */
async function create(values) {
  const definition = {
    name: values.name,
    image: values.image,
    vcpus: Number(values.vcpus),
    memory: values.memory,
    disks: values.disk ? [{ size: values.disk }] : [],
    network_cards: [{ publish: words(values.publish) }],
    screen: Boolean(values.screen),
    first_boot: { user_data: values.userData || null, ssh_keys: lines(values.keys) },
    placement: { node: values.node ? Number(values.node) : null },
    restart: values.restart,
  };
  // Throws an error that names the field, where the node would name a position in the JSON.
  words(values.publish).forEach(publishedPort);
  const request = { definition, only_new: true, start: Boolean(values.start) };
  await call("PUT", path`/v1/definitions/${values.name}`, request).catch((error) => {
    if (!NEEDS_UPGRADE.test(error.message)) throw error;
    return createAsReleased(values);
  });
}

/** Creates the VM with the requests of release 0.2.0, in a cluster that is not upgraded yet. */
async function createAsReleased(values) {
  const vm = path`/v1/vms/${values.name}`;
  await call("POST", "/v1/vms", {
    name: values.name,
    image: values.image,
    vcpus: Number(values.vcpus),
    memory_mib: sizeMib(values.memory),
    disk_mib: sizeMib(values.disk),
    node: values.node ? Number(values.node) : null,
    publish: words(values.publish).map(publishedPort),
    seed: { user_data: values.userData || null, ssh_keys: lines(values.keys) },
    restart: values.restart === DEFAULT_RESTART ? undefined : values.restart,
    start: Boolean(values.start) && !values.screen,
  });
  if (!values.screen) return;
  // A screen is no field of the first request. This leaves no VM behind if it is refused.
  await call("POST", `${vm}/change`, { screen: true }).catch(async (error) => {
    await call("DELETE", vm);
    throw error;
  });
  if (values.start) await call("POST", `${vm}/start`);
}

function commandOf(values) {
  const line = command(
    "vm",
    "create",
    values.name || "NAME",
    flag("--image", values.image),
    flag("--vcpus", values.vcpus),
    flag("--memory", values.memory),
    flag("--disk", values.disk),
    flag("--node", values.node),
    words(values.publish).map((port) => flag("--publish", port)),
    lines(values.keys).map((key) => flag("--ssh-key", key)),
    values.restart !== DEFAULT_RESTART && flag("--restart", values.restart),
    values.userData ? flag("--user-data", "/dev/stdin") : null,
    values.screen && "--screen",
    !values.start && "--no-start",
  );
  return values.userData ? `printf %s ${quote(values.userData)} | ${line}` : line;
}

function plan(values) {
  async function run() {
    if (values.keys.includes("PRIVATE KEY")) throw new Error("this is a private key: paste the file that ends in .pub");
    if (values.userData && !/^(#|content-type:|mime-version:)/i.test(values.userData)) {
      throw new Error("cloud-init would ignore this user data: begin it with the line #cloud-config, or with #!");
    }
    await create(values);
  }
  return { command: commandOf(values), run, done: `VM ${values.name} is created.` };
}

export async function openCreateForm() {
  let images;
  try {
    images = await get("/v1/images");
  } catch (error) {
    return notify(sentence(error.message), command("image", "list"), true);
  }
  if (images.length === 0) {
    return notify("A VM needs an image. Import one first:", command("image", "import", "debian"), true);
  }
  const fields = [
    field("Name", "name", { required: true, ...NAME }),
    choice(
      "Image",
      "image",
      images.map((image) => image.name),
    ),
    field("Processors", "vcpus", { type: "number", min: 1, value: 1, required: true }),
    field("Memory", "memory", { value: "512M", required: true, ...SIZE }),
    field("Disk", "disk", { placeholder: "size of the image", ...SIZE }),
    choice("Node", "node", [["", "any"], ...nodes().map((node) => [node.id, `node ${node.id}`])]),
    field("Published ports", "publish", { placeholder: "8080:80 5353:53/udp" }),
    choice("Restart", "restart", [DEFAULT_RESTART, "always", "never"]),
    textField("Public ssh keys, one per line", "keys", "", 2),
    textField("User data for cloud-init", "userData", "", 2),
    checkbox("Start at once", "start", true),
    checkbox("Add a screen", "screen", false),
  ];
  openForm({ title: "Create a VM", fields, submit: "Create", plan });
}
