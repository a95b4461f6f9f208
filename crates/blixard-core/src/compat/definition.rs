//! Converts between definitions and the forms of releases 0.1.0 and 0.2.0: `VmSpec`, `VmOptions` and `VmChange`.
//!
//! Their commands stay in logs, and snapshots store each VM in them. These forms never gain a field, so a new property of
//! definitions needs no change here.
#![allow(deprecated, reason = "this module converts the deprecated forms")]

use crate::definition::DefinitionRefusal;
use crate::document::ConfigFile;
use crate::image::{Image, Manifest};
use crate::limits::{self, PUBLISH_MAX};
use crate::vm::{
    GuestSize, LAZY_BYTES_MIN, Mebibytes, Resize, Seed, Vm, VmChange, VmDefinition, VmName,
    VmOptions, VmSpec,
};
use crate::{ImageId, Rejection};

impl VmDefinition {
    /// Returns the definition that the released forms of a VM describe.
    pub(crate) fn from_released(name: &VmName, spec: &VmSpec, options: &VmOptions) -> Self {
        let mut definition = Self::new(name.clone(), spec.image_name.clone());
        let reserved = GuestSize {
            vcpus: spec.vcpus,
            memory_mib: spec.memory_mib,
        };
        let size = options.resize.map_or(reserved, |resize| resize.to);
        definition.vcpus = size.vcpus;
        definition.memory = Mebibytes(size.memory_mib);
        if spec.disk_mib > 0 {
            definition.set_disk_size(Mebibytes(spec.disk_mib));
        }
        definition.publish(&spec.publish);
        definition.lazy = spec.lazy;
        definition.restart = spec.restart;

        let first_boot = &mut definition.first_boot;
        first_boot.user_data.clone_from(&spec.seed.user_data);
        first_boot.ssh_keys.clone_from(&spec.seed.ssh_keys);
        first_boot.files = spec
            .config_files
            .iter()
            .map(|file| file.source.clone())
            .collect();
        first_boot.login = !options.no_login;

        let placement = &mut definition.placement;
        placement.node = spec.node;
        placement.strategy = spec.strategy;
        placement.require.clone_from(&spec.require);
        placement.anti_affinity.clone_from(&spec.anti_affinity);

        definition.labels.clone_from(&options.labels);
        definition.description.clone_from(&options.description);
        definition.firmware = options.firmware;
        definition.cdrom = options.cdrom;
        definition.screen = options.screen;
        definition
    }

    /// Returns the properties that release 0.1.0 has, with the image and the files that the definition names.
    pub(crate) fn to_spec(&self, image: ImageId, config_files: Vec<ConfigFile>) -> VmSpec {
        VmSpec {
            image,
            image_name: self.image.clone(),
            vcpus: self.vcpus,
            memory_mib: self.memory.0,
            disk_mib: self.disk_mib(),
            publish: self.ports().copied().collect(),
            seed: Seed {
                user_data: self.first_boot.user_data.clone(),
                ssh_keys: self.first_boot.ssh_keys.clone(),
            },
            require: self.placement.require.clone(),
            anti_affinity: self.placement.anti_affinity.clone(),
            strategy: self.placement.strategy,
            node: self.placement.node,
            restart: self.restart,
            config_files,
            lazy: self.lazy,
        }
    }

    /// Returns the properties that release 0.2.0 added.
    pub(crate) fn to_options(&self, resize: Option<Resize>) -> VmOptions {
        VmOptions {
            labels: self.labels.clone(),
            description: self.description.clone(),
            firmware: self.firmware,
            cdrom: self.cdrom,
            screen: self.screen,
            no_login: !self.first_boot.login,
            resize,
        }
    }
}

impl VmChange {
    /// Makes the change in a definition.
    ///
    /// # Errors
    /// When it names too many ports, or one to remove that is not published. The definition is then changed in part.
    pub fn edit(&self, definition: &mut VmDefinition) -> Result<(), Rejection> {
        if let Some(name) = &self.name {
            definition.name = name.clone();
        }

        limits::at_most(
            "published ports",
            self.publish.len().max(self.unpublish.len()),
            PUBLISH_MAX,
        )?;
        if let Some(port) = self.unpublish.iter().find(|port| {
            definition
                .card()
                .publish
                .iter()
                .all(|own| own.port.host_port != **port)
        }) {
            return Err(DefinitionRefusal::PortIsNotPublished {
                vm: definition.name.clone(),
                port: port.to_string(),
            }
            .into());
        }
        definition
            .card_mut()
            .publish
            .retain(|own| !self.unpublish.contains(&own.port.host_port));
        definition.publish(&self.publish);

        definition.vcpus = self.vcpus.unwrap_or(definition.vcpus);
        definition.memory = self.memory_mib.map_or(definition.memory, Mebibytes);
        if let Some(mib) = self.disk_mib {
            definition.set_disk_size(Mebibytes(mib));
        }
        definition.restart = self.restart.unwrap_or(definition.restart);
        definition.cdrom = self.cdrom.unwrap_or(definition.cdrom);
        definition.first_boot.login = self.login.unwrap_or(definition.first_boot.login);
        definition.firmware = self.firmware.or(definition.firmware);
        definition.screen = self.screen.unwrap_or(definition.screen);

        for (key, value) in &self.labels {
            match value {
                Some(value) => definition.labels.insert(key.clone(), value.clone()),
                None => definition.labels.remove(key),
            };
        }
        if let Some(description) = &self.description {
            definition.description.clone_from(description);
        }
        Ok(())
    }
}

impl Vm {
    pub(crate) fn pin_image(&mut self, image: &Image) {
        self.spec.image = image.id;
        self.spec.image_name = image.name.clone();
    }
}

impl VmSpec {
    /// Returns true if the vm boots before its node has the complete image, which has this manifest. Only disks can be
    /// read in parts.
    pub fn is_lazy(&self, manifest: &Manifest) -> bool {
        manifest.disk().is_some() && self.lazy.unwrap_or(manifest.bytes() >= LAZY_BYTES_MIN)
    }
}
