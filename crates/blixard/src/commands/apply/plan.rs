//! Compares a file with the cluster. The node decides by dry runs what each definition would change.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::{
    Client, ClientError, DefinitionView, DeleteDefinition, Effect, ErrorCode, Fault, FaultKind,
    PutDefinition,
};
use blixard_core::{Difference, ImageName, LanName, ProjectName, VmDefinition, VmName, VolumeName};
use futures::{StreamExt, TryStreamExt};
use serde::Serialize;
use serde_saphyr::{Location, Spanned};

use super::super::vm::container_flags::warning_about_placeholder;
use super::super::vm::retry::patiently;
use super::attachments::{self, AttachmentStep};
use super::file::Source;
use super::host_steps::HostSteps;
use super::images::{self, Import};
use super::networks::{self, NetworkStep};
use super::policies::{self, PolicyStep};
use super::teams::TeamSteps;
use super::volumes::{self, VolumeStep};
use super::{Apply, PROJECT_LABEL};
use crate::failure::{Exit, Failure};
use crate::support::output;

/// Dry runs that wait for their answers at the same time.
const DRY_RUNS_MAX: usize = 16;

/// Objects that the cluster does not have yet, or not as the file describes them.
#[derive(Default)]
struct Missing {
    images: BTreeSet<ImageName>,
    lans: BTreeSet<LanName>,
    volumes: BTreeSet<VolumeName>,
    projects: BTreeSet<ProjectName>,
    pools: BTreeSet<String>,
    devices: BTreeSet<String>,
}

/// What `apply` does, or has done.
#[derive(Debug, Serialize)]
pub(super) struct Plan {
    #[serde(flatten)]
    pub(super) teams: TeamSteps,
    #[serde(flatten)]
    pub(super) hosts: HostSteps,
    /// Policies to create or change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) policies: Vec<PolicyStep>,
    /// Images to import.
    pub(super) images: Vec<ImageName>,
    /// The same, once for each project that gets one.
    #[serde(skip)]
    pub(super) imports: Vec<Import>,
    /// LANs to create or change.
    pub(super) networks: Vec<NetworkStep>,
    /// Volumes to create or change.
    pub(super) volumes: Vec<VolumeStep>,
    /// VMs in the order of the file, then those to delete.
    pub(super) vms: Vec<Step>,
    /// Snapshots and backups to attach.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) attachments: Vec<AttachmentStep>,
    /// VMs that the file once made and no longer has, and that stay because `--prune` is not given.
    pub(super) left_over: Vec<VmName>,
    /// A sentence for each protection that the changes end, such as HA.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) ended_protections: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Create,
    Change,
    Replace,
    Delete,
    None,
}

/// Part of the plan for one VM.
#[derive(Debug, Serialize)]
pub(super) struct Step {
    pub(super) name: VmName,
    pub(super) action: Action,
    pub(super) differences: Vec<Difference>,
    pub(super) warnings: Vec<String>,
    /// True once the node has checked the step. That needs the VM's image and volumes.
    pub(super) checked: bool,
    /// True once the step is carried out.
    pub(super) done: bool,
    /// VM to delete first, as it was read. It may be in deletion already.
    #[serde(skip)]
    pub(super) old: Option<DefinitionView>,
    /// Request that creates or changes the VM, and the position of its definition.
    #[serde(skip)]
    pub(super) request: Option<(PutDefinition, Location)>,
}

/// Makes the plan.
///
/// # Errors
/// When the cluster cannot be read, or refuses a part of the plan. All refusals are printed.
pub(super) async fn make(
    client: &Client,
    source: &Source,
    home: &ProjectName,
    apply: &Apply,
) -> anyhow::Result<Plan> {
    // A file may name objects of several projects, and its own project may not exist yet.
    let everywhere = &client.clone().in_project(None);
    let present = patiently(everywhere, async |client| client.definitions(&[]).await).await?;
    let mut present: BTreeMap<VmName, DefinitionView> = present
        .into_iter()
        .map(|view| (view.definition.name.clone(), view))
        .collect();
    let imports = images::missing(client, source, home).await?;
    let mut images = Vec::from_iter(imports.iter().map(|import| import.name.clone()));
    images.dedup();

    let step =
        |vm: &Spanned<VmDefinition>| Step::of(vm, present.remove(&vm.value.name), source, apply);
    let networks = networks::plan(everywhere, source).await?;
    let lans = Vec::from_iter(networks.iter().map(|step| &step.definition.name));
    let hosts = HostSteps::plan(everywhere, source).await?;
    let teams = TeamSteps::plan(client, source, &lans, &hosts).await?;
    let mut plan = Plan {
        networks,
        volumes: volumes::plan(client, source, &images, &teams, &hosts.pool_names()).await?,
        policies: policies::plan(everywhere, source, &teams).await?,
        teams,
        hosts,
        images,
        imports,
        vms: source.vms.iter().map(step).collect(),
        attachments: attachments::plan(client, source, home, &apply.replace).await?,
        left_over: Vec::new(),
        ended_protections: Vec::new(),
    };

    let is_own = |view: &DefinitionView| {
        !view.deleting
            && view.definition.name.project() == home.as_str()
            && source.project.is_some()
            && view.definition.labels.get(PROJECT_LABEL) == source.project.as_ref()
    };
    for (name, view) in present.into_iter().filter(|(_, view)| is_own(view)) {
        match apply.prune {
            true => plan.vms.push(Step {
                old: Some(view),
                ..Step::new(name, Action::Delete)
            }),
            false => plan.left_over.push(name),
        }
    }

    let new_volumes = plan
        .volumes
        .iter()
        .filter(|step| step.is_new)
        .map(|step| step.definition.name.clone());
    let lans = plan
        .networks
        .iter()
        .map(|step| step.definition.name.clone());
    let projects = plan
        .teams
        .projects
        .iter()
        .map(|step| step.entry.name.clone());
    let missing = Missing {
        images: plan.images.iter().cloned().collect(),
        lans: lans.collect(),
        volumes: new_volumes.collect(),
        projects: projects.collect(),
        pools: plan
            .hosts
            .pool_names()
            .into_iter()
            .map(str::to_owned)
            .collect(),
        devices: plan
            .hosts
            .device_names()
            .into_iter()
            .map(str::to_owned)
            .collect(),
    };
    plan.check(client, source, &missing).await?;

    // No node can check a VM whose image or volume does not exist yet.
    for step in plan.vms.iter().filter(|step| !step.checked) {
        if let Some((request, at)) = &step.request
            && let Err(rejection) = request.definition.check_limits()
        {
            let text = format!("{}: VM {}: {rejection}", source.position(*at), step.name);
            return Err(Failure::new(Exit::Conflict, text).into());
        }
    }
    plan.ended_protections = super::protections::ended_by(client, &plan).await?;
    Ok(plan)
}

impl Plan {
    /// Returns true if anything has to be written before the VMs.
    pub(super) fn precedes_vms(&self) -> bool {
        !self.images.is_empty()
            || !self.networks.is_empty()
            || !self.volumes.is_empty()
            || !self.policies.is_empty()
            || !self.hosts.is_empty()
            || !self.teams.is_empty()
    }

    pub(super) fn changed_names(&self) -> Vec<VmName> {
        self.vms
            .iter()
            .filter(|step| step.action != Action::None)
            .map(|step| step.name.clone())
            .collect()
    }

    /// Returns the names of the VMs that would lose their disks, if there are any.
    pub(super) fn erased_names(&self) -> Option<String> {
        let erased = self
            .vms
            .iter()
            .filter(|step| matches!(step.action, Action::Replace | Action::Delete));
        let names: Vec<&str> = erased.map(|step| step.name.as_str()).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }

    /// Checks the steps that had to wait for their images or volumes.
    pub(super) async fn check_unchecked(
        &mut self,
        client: &Client,
        source: &Source,
    ) -> anyhow::Result<()> {
        self.check(client, source, &Missing::default()).await
    }

    async fn check(
        &mut self,
        client: &Client,
        source: &Source,
        missing: &Missing,
    ) -> anyhow::Result<()> {
        let checks = self
            .vms
            .iter_mut()
            .filter(|step| !step.checked)
            .map(async |step| match step.check(client, missing).await {
                Ok(()) => Ok(None),
                Err(error) if is_refusal(&error) => Ok(Some(step.refusal(error, source))),
                Err(error) => Err(error),
            });
        let refusals: Vec<_> = futures::stream::iter(checks)
            .buffered(DRY_RUNS_MAX)
            .try_collect()
            .await?;

        let mut refusals: Vec<anyhow::Error> = refusals.into_iter().flatten().collect();
        let Some(last) = refusals.pop() else {
            return Ok(());
        };
        refusals
            .iter()
            .for_each(|refusal| output::report(refusal, None));
        Err(last)
    }
}

/// Returns true if an error concerns one VM, and not the cluster or the caller.
fn is_refusal(error: &ClientError) -> bool {
    use FaultKind::{BadRequest, Conflict, NotFound};
    !error.needs_upgrade()
        && matches!(
            error,
            ClientError::Fault(Fault {
                kind: BadRequest | Conflict | NotFound,
                ..
            })
        )
}

impl Step {
    fn new(name: VmName, action: Action) -> Self {
        let differences = Vec::new();
        let warnings = Vec::new();
        Self {
            name,
            action,
            differences,
            warnings,
            checked: false,
            done: false,
            old: None,
            request: None,
        }
    }

    /// Returns the step for a VM of the file.
    fn of(
        vm: &Spanned<VmDefinition>,
        present: Option<DefinitionView>,
        source: &Source,
        apply: &Apply,
    ) -> Self {
        let name = &vm.value.name;
        let action = match &present {
            Some(view) if !view.deleting && apply.replace.contains(name) => Action::Replace,
            Some(view) if !view.deleting => Action::Change,
            _ => Action::Create,
        };
        let mut step = Self::new(name.clone(), action);
        for (name, value) in &vm.value.container.env {
            step.warnings.extend(warning_about_placeholder(name, value));
        }
        let mut request = PutDefinition::new(vm.value.clone());
        request.start = !apply.no_start;
        request.unchecked_user_data = apply.no_check;

        // A VM keeps the project that made it, or none.
        let project = match present {
            Some(view) if action == Action::Change => {
                request = request.expecting(&view);
                view.definition.labels.get(PROJECT_LABEL).cloned()
            }
            old => {
                request.only_new = true;
                step.old = old;
                source.project.clone()
            }
        };
        if let Some(project) = project {
            let project = request
                .definition
                .labels
                .entry(PROJECT_LABEL.to_owned())
                .or_insert(project);
            if Some(&*project) != source.project.as_ref() {
                step.warnings.push(format!(
                    "it belongs to {project}, and `--prune` with that file can delete it"
                ));
            }
        }

        Self {
            request: Some((request, vm.referenced)),
            ..step
        }
    }

    /// Has the node check the step, and keeps its answer.
    async fn check(
        &mut self,
        client: &Client,
        Missing {
            images,
            lans,
            volumes,
            projects,
            pools,
            devices,
        }: &Missing,
    ) -> Result<(), ClientError> {
        if let Some(old) = self.old.as_ref().filter(|old| !old.deleting) {
            let mut conditions = DeleteDefinition::expecting(old);
            conditions.dry_run = true;
            patiently(client, async |client| {
                client.delete_definition(&self.name, conditions).await
            })
            .await?;
        }

        if let Some((request, _)) = &self.request {
            let lacks_volume = request
                .definition
                .volumes
                .iter()
                .any(|name| volumes.contains(name));
            let lacks_lan = request
                .definition
                .lan_cards()
                .any(|(name, _)| lans.contains(name));
            let lacks_cd = request
                .definition
                .hardware
                .cd_images()
                .any(|name| images.contains(name));
            let lacks_image = images.contains(&request.definition.image);
            let mut own_devices = request.definition.hardware.devices.iter();
            if lacks_lan
                || pools.contains(request.definition.pool.as_str())
                || own_devices.any(|name| devices.contains(name.as_str()))
                || projects.contains(self.name.project())
                || lacks_volume
                || lacks_cd
                || request.only_new && lacks_image
            {
                return Ok(());
            }
            let mut request = request.clone();
            request.dry_run = true;
            if let Some(old) = &self.old {
                // The old VM still has the name, its addresses and its volumes.
                for card in &mut request.definition.network_cards {
                    card.ip = None;
                    card.gateway = None;
                    card.mac = None;
                }
                request
                    .definition
                    .volumes
                    .retain(|name| !old.definition.volumes.contains(name));
                let name: VmName = old
                    .id
                    .to_string()
                    .parse()
                    .expect("hexadecimal digits are a name");
                request.definition.name = name.in_project(&self.name.project_name());
            }

            let defined = match super::write::put(client, &request).await {
                // The old VM still counts, and the quota is the last of the checks.
                Err(error) if self.old.is_some() && error.code() == ErrorCode::OverQuota => {
                    self.checked = true;
                    return Ok(());
                }
                // The node refuses another image at once, unless the VM is a container.
                Err(error) if lacks_image && error.code() == ErrorCode::ImageNotFound => {
                    let image = &request.definition.image;
                    self.warnings.push(format!(
                        "image {image} replaces its root disk, and the old one goes to the trash"
                    ));
                    return Ok(());
                }
                defined => defined?,
            };
            if defined.effect == Effect::Unchanged {
                self.action = Action::None;
            }
            self.differences = defined.differences;
            self.warnings.extend(defined.warnings);
        }
        self.checked = true;
        Ok(())
    }

    fn refusal(&self, error: ClientError, source: &Source) -> anyhow::Error {
        let place = self
            .request
            .as_ref()
            .map_or_else(|| "--prune".to_owned(), |(_, at)| source.position(*at));
        let text = error.to_string();
        let code = error.code();
        let mut next_step = "no VM was changed".to_owned();
        if code == ErrorCode::NeedsNewVm {
            next_step += &format!(
                "; `--replace {}` deletes it with its disk, and creates it again",
                self.name
            );
        }
        let exit = crate::failure::exit_of(&error.into());
        Failure::new(exit, format!("{place}: VM {}: {text}", self.name))
            .code(code)
            .next_step(next_step)
            .into()
    }
}
