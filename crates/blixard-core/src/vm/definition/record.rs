//! A VM together with its definition, ready to be stored in the state.
#![allow(
    deprecated,
    reason = "this module reads and writes the deprecated field of a VM"
)]

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::VmDefinition;
use crate::cluster::Resources;
use crate::document::ConfigFile;
use crate::limits::STOP_TIMEOUT_MS_DEFAULT;
use crate::vm::options::{GuestSize, Resize, VmOptions};
use crate::vm::record::{Desired, Power, Vm};
use crate::{ImageId, UnixMs, VmId};

/// Fields of a definition as JSON, by name. `null` stands for the default.
pub(crate) type Fields = Map<String, Value>;

/// Definitions of all VMs. [`crate::State::definition`] reads them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Definitions(pub(crate) BTreeMap<VmId, Stored>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) definition: VmDefinition,
    /// Fields in which the definition differs from what the released forms `VmSpec` and `VmOptions` describe, as a JSON
    /// object. An empty string if no field differs.
    pub(crate) additions: Box<str>,
}

/// A VM with its definition, ready to be stored.
#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub(crate) vm: Vm,
    pub(crate) definition: VmDefinition,
    pub(crate) resize: Option<Resize>,
}

impl Record {
    /// Returns the record of a new VM, which is off.
    pub(crate) fn new(
        id: VmId,
        definition: VmDefinition,
        image: ImageId,
        files: Vec<ConfigFile>,
        at: UnixMs,
    ) -> Self {
        let desired = Desired {
            power: Power::Off,
            run: 0,
            stop_timeout_ms: STOP_TIMEOUT_MS_DEFAULT,
            deleting: false,
        };
        let name = definition.name.clone();
        let spec = definition.to_spec(image, files);
        let vm = Vm {
            id,
            name,
            spec,
            desired,
            placement: None,
            epoch: 0,
            observed: None,
            created_at: at,
        };
        Self {
            vm,
            definition,
            resize: None,
        }
    }

    /// Returns the record of a VM with another definition. It reserves exactly what the definition asks for.
    pub(crate) fn replacing(before: &Vm, definition: VmDefinition, files: Vec<ConfigFile>) -> Self {
        let mut record = Self::new(
            before.id,
            definition,
            before.image(),
            files,
            before.created_at,
        );
        let Vm { name, spec, .. } = record.vm;
        record.vm = Vm {
            name,
            spec,
            observed: before.observed.clone(),
            ..*before
        };
        record
    }

    /// Returns the record in the released forms.
    pub(crate) fn into_released(self) -> (Vm, VmOptions) {
        (self.vm, self.definition.to_options(self.resize))
    }
}

impl Vm {
    /// Returns the image of the VM, pinned by hash.
    pub fn image(&self) -> ImageId {
        self.spec.image
    }

    /// Returns the resources that the VM takes from its node's capacity. They exceed those of its definition while a
    /// guest of a larger size may still run.
    pub fn reserved(&self) -> Resources {
        self.spec.resources()
    }

    /// Returns the `reserved` resources without the disk, because disk space is counted for each pool.
    pub(crate) fn reserved_for_guest(&self) -> Resources {
        Resources {
            disk_mib: 0,
            ..self.reserved()
        }
    }

    /// Returns the files that cloud-init writes, with their content.
    pub fn config_files(&self) -> &[ConfigFile] {
        &self.spec.config_files
    }

    pub(crate) fn reserved_size(&self) -> GuestSize {
        GuestSize {
            vcpus: self.spec.vcpus,
            memory_mib: self.spec.memory_mib,
        }
    }

    pub(crate) fn reserve(&mut self, size: GuestSize) {
        self.spec.vcpus = size.vcpus;
        self.spec.memory_mib = size.memory_mib;
    }
}
