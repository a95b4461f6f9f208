//! Plans and applies a file that describes VMs, and what they need.
//!
//! Applying keeps no state of its own. The plan has a dry run for each VM, and nothing changes unless all of these
//! succeed. An attachment has no dry run, because it needs a running guest. Each write names the id and revision that
//! the plan has read. So a file whose apply was interrupted can be applied again, and a change by another client is
//! never overwritten unseen.
//!
//! `file.rs` reads the file, `plan.rs` compares it with the cluster, and `write.rs` carries the plan out. Each kind of
//! object other than VMs has a module that plans and writes it. A Compose project takes the same way, after `input.rs`
//! has translated it and `services.rs` has fitted it to the cluster.

mod attachments;
mod document;
pub(crate) mod file;
pub(crate) mod frontend;
mod host_steps;
mod images;
pub(crate) mod input;
mod names;
mod networks;
pub(crate) mod plan;
mod policies;
mod protections;
pub(crate) mod references;
mod root_disks;
pub(crate) mod schema;
mod services;
pub(crate) mod single_update;
mod startup;
mod teams;
pub(crate) mod text;
mod translation;
mod update;
mod volumes;
pub(crate) mod write;
mod yaml;

use blixard_api::ClientError;
use blixard_core::{Rejection, VmName};

use crate::cluster::{ClusterClient, Progress};
use crate::error::{Error, Failure};

pub use file::ClusterFile;
use frontend::{Frontend, Unattended};
pub use plan::Plan;

/// Label of each VM that a file has created. Its value identifies the file.
pub const PROJECT_LABEL: &str = "blixard.project";

/// Choices for a plan. The default deletes nothing, and starts new VMs.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct PlanOptions {
    prunes: bool,
    replaced: Vec<VmName>,
    leaves_stopped: bool,
    skips_user_data_check: bool,
    follows_tags: bool,
}

impl PlanOptions {
    /// Deletes the VMs that the file once made and no longer has, with their disks.
    #[must_use]
    pub fn prune(mut self, prunes: bool) -> Self {
        self.prunes = prunes;
        self
    }

    /// Deletes these VMs of the file with their disks, and creates them again.
    #[must_use]
    pub fn replace(mut self, vms: impl IntoIterator<Item = VmName>) -> Self {
        self.replaced = vms.into_iter().collect();
        self
    }

    /// Chooses whether new VMs start.
    #[must_use]
    pub fn start(mut self, starts: bool) -> Self {
        self.leaves_stopped = !starts;
        self
    }

    /// Chooses whether the node checks that cloud-init can read the user data.
    #[must_use]
    pub fn check_user_data(mut self, checks: bool) -> Self {
        self.skips_user_data_check = !checks;
        self
    }
}

/// Chooses whether a plan asks the registries for the present content of each tag.
pub fn following_tags(mut options: PlanOptions, follows: bool) -> PlanOptions {
    options.follows_tags = follows;
    options
}

impl ClusterClient {
    /// Compares a file with the cluster, and changes nothing.
    ///
    /// # Errors
    /// Fails if the cluster cannot be read, refuses a part of the file, or lacks an image of the file.
    pub async fn plan(&self, file: ClusterFile, options: PlanOptions) -> Result<Plan, Error> {
        check_options(&file, &options).map_err(|failure| Error::new(failure.into()))?;
        make_plan(self, file, options, &Unattended)
            .await
            .map_err(Error::new)
    }
}

/// Checks that the options fit the file. This needs no cluster.
pub fn check_options(file: &ClusterFile, options: &PlanOptions) -> Result<(), Failure> {
    if options.prunes && file.project.is_none() {
        let failure = Failure::input("--prune cannot tell which VMs standard input once made");
        return Err(failure.next_step("give the file a name with `project: NAME`"));
    }
    // A mistyped key must not delete all VMs of the file.
    if options.prunes && !file.lists_vms {
        let failure = Failure::input(format!("{}:1:1: missing field `vms`", file.name));
        return Err(failure.next_step("`vms: []` lets --prune delete all VMs of this file"));
    }
    for name in &options.replaced {
        if !file
            .vms
            .iter()
            .any(|vm| vm.value.name.base() == name.base())
        {
            let message = format!("--replace: {} has no VM named {name}", file.name);
            return Err(Failure::input(message));
        }
    }
    Ok(())
}

/// Makes the plan for a file whose options are checked.
pub async fn make_plan(
    cluster: &ClusterClient,
    mut file: ClusterFile,
    mut options: PlanOptions,
    frontend: &impl Frontend,
) -> anyhow::Result<Plan> {
    // Fails at once if no node answers. Afterwards, any member can take the place of that node.
    let cluster = cluster.with_members().await?;
    if file.has_unresolved_hosts {
        file.resolve_hosts(cluster.hosts().await?)?;
    }

    file.inline_local_files()?;

    let home = cluster.client.home_project().await?;
    file.qualify(&home)?;
    for name in &mut options.replaced {
        *name = name.in_project(&home);
    }

    let steps = plan::make_steps(&cluster, &mut file, &home, &options, frontend).await?;
    Ok(Plan {
        cluster,
        file,
        home,
        steps,
    })
}

/// Returns the last refusal, and reports the others.
fn refuse_all(cluster: &ClusterClient, mut refusals: Vec<anyhow::Error>) -> anyhow::Result<()> {
    let Some(last) = refusals.pop() else {
        return Ok(());
    };
    for refusal in refusals {
        cluster.report(Progress::Failed(&Error::new(refusal)));
    }
    Err(last)
}

/// Checks that the new entries of a file stay within a limit together. A dry run checks only one of them.
fn check_count(total: usize, limit: usize, what: &str) -> Result<(), ClientError> {
    if total <= limit {
        return Ok(());
    }
    let rejection = Rejection::LimitReached {
        what: what.to_owned(),
        limit: limit as u64,
    };
    Err(ClientError::Fault(rejection.into()))
}
