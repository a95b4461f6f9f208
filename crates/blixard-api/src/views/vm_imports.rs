//! Requests of the operation that imports a VM from another hypervisor.

use blixard_core::{VmName, VolumeDefinition};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::PutDefinition;

/// Request to begin the import of a VM.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BeginVmImport {
    /// Name of the new VM.
    pub name: VmName,
}

impl BeginVmImport {
    /// Creates the request.
    pub fn new(name: VmName) -> Self {
        Self { name }
    }
}

/// Request to create the VM of an import together with its volumes.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CreateImportedVm {
    /// The VM, under the name with which the import has begun.
    pub vm: PutDefinition,
    /// The volumes to create. The VM gets those that its definition lists.
    #[serde(default)]
    pub volumes: Vec<VolumeDefinition>,
}

impl CreateImportedVm {
    /// Creates the request.
    pub fn new(vm: PutDefinition, volumes: Vec<VolumeDefinition>) -> Self {
        Self { vm, volumes }
    }
}
