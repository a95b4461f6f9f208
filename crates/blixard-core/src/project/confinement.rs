//! Keeps each VM within its project: it uses only that project's volumes and images, and what an admin has allowed.
//!
//! These rules hold for each actor, also for an admin. So the role in one project is enough for any change of a VM.

use super::record::Project;
use super::refusal::ProjectRefusal;
use crate::limits::{self, Checked};
use crate::vm::{Network, Outbound, VmDefinition, VmName};
use crate::{DiskId, PoolName, ProjectName, Rejection, State, TargetName};

/// Rejects the use of a shared resource. The text is the same whether or not the resource exists.
fn refuse(project: &Project, what: String, flags: String) -> Checked {
    let name = &project.name;
    Err(ProjectRefusal::MayNotUse {
        project: name.to_string(),
        what: what.to_string(),
        flags: flags.to_string(),
    }
    .into())
}

impl Project {
    fn check_target(&self, target: &TargetName) -> Checked {
        if self.targets.contains(target) {
            return Ok(());
        }
        refuse(
            self,
            format!("target {target}"),
            format!("--target {target}"),
        )
    }

    /// Checks that the project may use the LANs, devices, ports, networks and target of a VM.
    pub(crate) fn check_allowances(&self, definition: &VmDefinition) -> Checked {
        for (lan, _) in definition.lan_cards() {
            if !self.lans.contains(lan) {
                return refuse(self, format!("network {lan}"), format!("--lan {lan}"));
            }
        }

        if let Some(device) = definition.hardware.devices.difference(&self.devices).next() {
            return refuse(
                self,
                format!("device {device}"),
                format!("--device {device}"),
            );
        }
        let card = definition.card();
        for published in &card.publish {
            let port = published.port.host_port;
            if !self.ports.iter().any(|range| range.contains(port)) {
                let what = format!("port {port} of a host");
                return refuse(self, what, format!("--ports {port}"));
            }
        }
        for route in &card.domains {
            if !self.domains.iter().any(|grant| grant.permits(route)) {
                let grant = format!("{}@{}", route.name, route.at);
                return refuse(self, format!("domain {grant}"), format!("--domain {grant}"));
            }
        }
        if card.network == Some(Network::User) && self.outbound != Outbound::All {
            let what = "the network user, which reaches the networks of its host";
            return refuse(self, what.to_owned(), "--outbound all".to_owned());
        }
        if self.capped(card.outbound) != card.outbound {
            let flags = format!("--outbound {}", card.outbound);
            return refuse(self, flags.clone(), flags);
        }

        match &definition.backup {
            Some(policy) => self.check_target(&policy.target),
            None => Ok(()),
        }
    }
}

impl State {
    /// Checks that a project exists.
    ///
    /// # Errors
    /// When it does not.
    pub fn check_project(&self, name: &ProjectName) -> Checked {
        if name.is_default() || self.teams.projects.contains_key(name) {
            return Ok(());
        }
        Err(Rejection::UnknownProject(name.clone()))
    }

    /// Returns a project whose use of shared resources is restricted. That is each one but `default`.
    pub fn restricted_project(&self, name: &str) -> Option<&Project> {
        let project = self.teams.projects.get(name)?;
        (!project.name.is_default()).then_some(project)
    }

    /// Checks that a project may use a target.
    ///
    /// # Errors
    /// When no admin has allowed that.
    pub fn check_target_in(&self, project: &str, target: &TargetName) -> Checked {
        match self.restricted_project(project) {
            Some(project) => project.check_target(target),
            None => Ok(()),
        }
    }

    /// Checks that a project may put a disk into a pool. A pool that any project was granted is closed to the other
    /// projects, except for the disks that they already have in it.
    pub(crate) fn check_pool_in(&self, project: &str, disk: DiskId, pool: &PoolName) -> Checked {
        let Some(restricted) = self.restricted_project(project) else {
            return Ok(());
        };
        if self.is_pool_open_to(project, pool) || self.pool_of_disk(disk).as_ref() == Some(pool) {
            return Ok(());
        }
        refuse(restricted, format!("pool {pool}"), format!("--pool {pool}"))
    }

    /// Returns true if a pool takes new disks of a project.
    pub(crate) fn is_pool_open_to(&self, project: &str, pool: &PoolName) -> bool {
        let mut projects = self.teams.projects.values();
        let is_reserved = projects.any(|other| other.pools.contains(pool));
        !is_reserved
            || self
                .restricted_project(project)
                .is_none_or(|own| own.pools.contains(pool))
    }
}

/// Gives the volumes of a definition the VM's project, and limits what its guest reaches outside.
pub(crate) fn complete_in_project(state: &State, definition: &mut VmDefinition) {
    let Some(project) = state.restricted_project(definition.name.project()) else {
        return;
    };
    // A client may add a volume by its short name although the list has its full name, so duplicates are dropped. A
    // list that exceeds the limit is no longer deduplicated, and is refused later.
    let mut volumes = Vec::new();
    for name in &definition.volumes {
        let name = name.in_project(&project.name);
        if !volumes.contains(&name) || volumes.len() > limits::VOLUMES_PER_VM_MAX {
            volumes.push(name);
        }
    }
    definition.volumes = volumes;

    if !definition.network_cards.is_empty() && definition.card().is_private() {
        let card = definition.card_mut();
        card.outbound = project.capped(card.outbound);
    }
}

/// Checks that a definition stays within its project. This comes before checks whose texts name other objects.
pub(crate) fn check_confinement(state: &State, definition: &VmDefinition) -> Checked {
    let project = definition.name.project();
    state.check_project(&definition.name.project_name())?;
    if let Some(other) = definition
        .volumes
        .iter()
        .find(|volume| volume.project() != project)
    {
        return Err(Rejection::UnknownVolume(other.clone()));
    }
    match state.restricted_project(project) {
        Some(project) => project.check_allowances(definition),
        None => Ok(()),
    }
}

impl VmName {
    /// Checks that the new name of a VM, or that of its copy, is in the VM's project.
    ///
    /// # Errors
    /// When it is in another one.
    pub fn check_same_project(&self, new: &Self) -> Checked {
        if self.project() == new.project() {
            return Ok(());
        }
        Err(ProjectRefusal::OtherProject {
            vm: self.clone(),
            project: self.project().to_owned(),
            new_name: new.clone(),
        }
        .into())
    }
}
