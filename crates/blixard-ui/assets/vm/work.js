// Changes of the definition of a VM.

import { request } from "../api.js";

/** Gives a running guest its changed devices. Returns why it does not have them, or not its new size. @param {Vm | null | undefined} vm */
export async function adjust(vm) {
  if (vm?.phase !== "running") return {};
  const failed = (/** @type {Failure} */ error) => ({ failure: error.message, not_resized: error.message });
  return request("POST /v1/vms/{name}/adjust", { name: vm.name }).then((it) => ({ failure: null, ...it }), failed);
}

/** Changes the definition of a VM, unless another user does so at the same time. @type {(name: string, change: (definition: Definition) => void) => Promise<Api["DefinedView"]>} */
export async function redefine(name, change) {
  const { definition, id, revision } = await request("GET /v1/definitions/{name}", { name });
  change(definition);
  return request("PUT /v1/definitions/{name}", { name }, { definition, id, revision });
}
