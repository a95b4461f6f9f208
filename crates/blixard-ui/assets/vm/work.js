// Changes of the definition of a VM.

import { failureOf, request } from "../api.js";

/**
 * Gives a running guest its changed devices and size.
 * @param {Vm | null | undefined} vm
 * @returns {Promise<{ failure?: Failure, isResized: boolean }>}
 */
export async function adjust(vm) {
  if (vm?.phase !== "running") return { isResized: false };
  try {
    const { not_resized } = await request("POST /v1/vms/{name}/adjust", { name: vm.name });
    return { isResized: !not_resized };
  } catch (error) {
    return { failure: failureOf(error), isResized: false };
  }
}

/** Changes the definition of a VM, unless another user does so at the same time. @type {(name: string, change: (definition: Definition) => void) => Promise<Api["DefinedView"]>} */
export async function redefine(name, change) {
  const { definition, id, revision } = await request("GET /v1/definitions/{name}", { name });
  change(definition);
  return request("PUT /v1/definitions/{name}", { name }, { definition, id, revision });
}

/** @type {(volume: string, vm: string) => Promise<unknown>} */
export const attachVolume = (volume, vm) =>
  redefine(vm, (definition) => (definition.volumes = [...(definition.volumes ?? []), volume]));
