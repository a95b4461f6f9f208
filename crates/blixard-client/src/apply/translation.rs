//! The translation of a Compose project as a plan shows it. It has no value of a variable and no content of a file.

use std::collections::BTreeMap;
use std::fmt;

use blixard_core::{GuestPath, Mebibytes, VmDefinition, VmName, VolumeDefinition, VolumeName};
use serde::Serialize;

use super::file::ClusterFile;
use crate::compose::{Dependency, Service};
use crate::text::{clean, list};
use crate::wait::Readiness;

/// The VM of one service.
#[derive(Debug, Serialize)]
pub(super) struct ServiceSummary {
    service: String,
    vm: VmName,
    image: String,
    vcpus: u32,
    pub(super) memory: Mebibytes,
    /// Size of the root disk; `null` while it depends on an image that is not imported.
    disk: Option<Mebibytes>,
    restart: String,
    ha: bool,
    backup: Option<String>,
    ports: Vec<String>,
    domains: Vec<String>,
    /// Each volume by its folder.
    volumes: BTreeMap<String, VolumeSummary>,
    /// Folders of the shares of file servers.
    shares: Vec<String>,
    files: Vec<GuestPath>,
    /// Number of variables.
    variables: usize,
    /// A sentence for each dependency.
    waits: Vec<String>,
}

#[derive(Debug, Serialize)]
struct VolumeSummary {
    name: VolumeName,
    size: Mebibytes,
}

impl ServiceSummary {
    /// Summarizes a service. `disk` is the size of its root disk, if that is known.
    pub(super) fn new(
        file: &ClusterFile,
        service: &Service,
        vm: &VmDefinition,
        disk: Option<Mebibytes>,
    ) -> Self {
        let settings = &vm.container;
        let mut volumes = BTreeMap::new();
        for VolumeDefinition { name, size, .. } in file.volumes.iter().map(|volume| &volume.value) {
            if let Some(folder) = settings.mounts.get(&name.base()) {
                let name = name.clone();
                volumes.insert(folder.clone(), VolumeSummary { name, size: *size });
            }
        }
        Self {
            service: service.name.clone(),
            vm: vm.name.clone(),
            image: list(&service.reference),
            vcpus: vm.vcpus,
            memory: vm.memory,
            disk,
            restart: vm.restart.to_string(),
            ha: vm.ha,
            backup: vm.backup.as_ref().map(ToString::to_string),
            ports: vm.card().publish.iter().map(ToString::to_string).collect(),
            domains: service.domains.clone(),
            volumes,
            shares: settings.shares.keys().cloned().collect(),
            files: vm.first_boot.inline_files.keys().cloned().collect(),
            variables: settings.env.len(),
            waits: service.dependencies.iter().map(wait_text).collect(),
        }
    }
}

fn wait_text(dependency: &Dependency) -> String {
    let state = match dependency.readiness {
        Readiness::Started | Readiness::Working => "runs",
        Readiness::Healthy => "is healthy",
        Readiness::Completed => "has succeeded",
    };
    let restart = if dependency.passes_restart {
        ", and restarts with it"
    } else {
        ""
    };
    format!("starts when {} {state}{restart}", dependency.vm)
}

impl fmt::Display for ServiceSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            vm,
            image,
            vcpus,
            memory,
            restart,
            ..
        } = self;
        writeln!(f, "service {}: VM {vm} from {image}", clean(&self.service))?;
        let disk = match self.disk {
            Some(size) => size.to_string(),
            None => "sized after the import".to_owned(),
        };
        write!(
            f,
            "  memory {memory}, CPUs {vcpus}, root disk {disk}, restart {restart}"
        )?;
        writeln!(f, "{}", if self.ha { ", HA" } else { "" })?;

        if let Some(backup) = &self.backup {
            writeln!(f, "  backup {backup}")?;
        }
        if !self.ports.is_empty() {
            writeln!(f, "  ports {}", clean(&list(&self.ports)))?;
        }
        if !self.domains.is_empty() {
            writeln!(f, "  domains {}", clean(&list(&self.domains)))?;
        }
        for (folder, VolumeSummary { name, size }) in &self.volumes {
            writeln!(f, "  volume {name} of {size} at {}", clean(folder))?;
        }
        for folder in &self.shares {
            writeln!(f, "  share at {}", clean(folder))?;
        }
        if !self.files.is_empty() {
            writeln!(f, "  files {}", list(&self.files))?;
        }
        if self.variables > 0 {
            writeln!(f, "  variables: {}", self.variables)?;
        }
        for wait in &self.waits {
            writeln!(f, "  {wait}")?;
        }
        Ok(())
    }
}
