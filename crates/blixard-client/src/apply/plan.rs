//! Compares a file with the cluster. The node decides by dry runs what each definition would change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_api::{
    ClientError, DefinitionView, DeleteDefinition, Effect, ErrorCode, Fault, FaultKind,
    PutDefinition,
};
use blixard_core::{Difference, ImageName, LanName, ProjectName, VmDefinition, VmName, VolumeName};
use futures::{StreamExt, TryStreamExt};
use serde::Serialize;
use serde_saphyr::{Location, Spanned};

use super::attachments::{self, AttachmentStep};
use super::file::ClusterFile;
use super::frontend::{Frontend, Unattended};
use super::host_steps::HostSteps;
use super::images::{self, Import};
use super::networks::{self, NetworkStep};
use super::policies::{self, PolicyStep};
use super::teams::TeamSteps;
use super::volumes::{self, VolumeStep};
use super::write;
use super::{PROJECT_LABEL, PlanOptions};
use crate::cluster::{ClusterClient, Progress};
use crate::error::{Error, Failure, FailureKind};
use crate::text::warning_about_placeholder;
use crate::wait::TimeLimit;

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

impl Missing {
    /// Returns true if a node would refuse a definition only because an object is still missing.
    fn prevents_dry_run(&self, request: &PutDefinition) -> bool {
        let vm = &request.definition;
        let hardware = &vm.hardware;
        self.projects.contains(vm.name.project())
            || self.pools.contains(vm.pool.as_str())
            || vm.lan_cards().any(|(lan, _)| self.lans.contains(lan))
            || vm
                .volumes
                .iter()
                .any(|volume| self.volumes.contains(volume))
            || hardware
                .devices
                .iter()
                .any(|device| self.devices.contains(device.as_str()))
            || hardware
                .cd_images()
                .any(|image| self.images.contains(image))
            || (request.only_new && self.images.contains(&vm.image))
    }

    fn of(plan: &Steps) -> Self {
        let new_volumes = plan.volumes.iter().filter(|step| step.is_new);
        let projects = &plan.teams.projects;
        Self {
            images: plan.images.iter().cloned().collect(),
            lans: plan
                .networks
                .iter()
                .map(|step| step.definition.name.clone())
                .collect(),
            volumes: new_volumes
                .map(|step| step.definition.name.clone())
                .collect(),
            projects: projects
                .iter()
                .map(|step| step.entry.name.clone())
                .collect(),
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
        }
    }
}

/// The changes that make a cluster match a file. [`ClusterClient::plan`] makes a plan.
#[derive(Debug)]
#[non_exhaustive]
pub struct Plan {
    /// Client that has read the cluster. The writes go to the same cluster and project.
    pub(super) cluster: ClusterClient,
    pub(super) file: ClusterFile,
    /// Project of the names that have none.
    pub(super) home: ProjectName,
    pub(super) steps: Steps,
}

impl Plan {
    /// Returns true if the cluster matches the file already.
    pub fn is_empty(&self) -> bool {
        !self.steps.precedes_vms()
            && self.steps.attachments.is_empty()
            && self.changed_vms().is_empty()
    }

    /// Returns the VMs that the plan creates, changes, replaces or deletes.
    pub fn changed_vms(&self) -> Vec<VmName> {
        self.steps.vms_with(|action| action != Action::None)
    }

    /// Returns the VMs whose disks go to the trash, because the plan replaces or deletes them.
    pub fn erased_vms(&self) -> Vec<VmName> {
        self.steps
            .vms_with(|action| matches!(action, Action::Replace | Action::Delete))
    }

    /// Returns a sentence for each protection that the plan ends, such as HA.
    pub fn ended_protections(&self) -> &[String] {
        &self.steps.ended_protections
    }

    /// Carries out the plan, and waits until its new VMs run and its deleted VMs are gone. `timeout` limits that wait,
    /// and also the deletion of each VM that is replaced. Progress goes to the client that has made the plan.
    ///
    /// This asks no question: see [`erased_vms`](Self::erased_vms) and [`ended_protections`](Self::ended_protections)
    /// first.
    ///
    /// # Errors
    /// Stops at the first write that fails. A new plan for the same file continues from there.
    pub async fn apply(mut self, timeout: Duration) -> Result<(), Error> {
        let limit = TimeLimit::chosen(timeout);
        let applied = async {
            write::write_prerequisites(&mut self, &Unattended).await?;
            let waits =
                write::write_vms_and_attachments(&mut self, limit, true, &Unattended).await?;
            write::wait_for_all(&self, waits, limit, &Unattended).await
        };
        applied.await.map_err(Error::new)
    }
}

/// Returns the steps of a plan in the form that `blixard apply -o json` prints.
pub fn steps_of(plan: &Plan) -> &Steps {
    &plan.steps
}

/// What a plan does, or has done.
#[derive(Debug, Serialize)]
pub struct Steps {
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
/// When the cluster cannot be read, or refuses a part of the plan. All refusals but the last are reported as progress.
pub(super) async fn make_steps(
    cluster: &ClusterClient,
    file: &ClusterFile,
    home: &ProjectName,
    options: &PlanOptions,
    frontend: &impl Frontend,
) -> anyhow::Result<Steps> {
    // A file may name objects of several projects, and its own project may not exist yet.
    let everywhere = &cluster.in_project(None);
    let present = everywhere
        .patiently(async |client| client.definitions(&[]).await)
        .await?;
    let mut present: BTreeMap<VmName, DefinitionView> = present
        .into_iter()
        .map(|view| (view.definition.name.clone(), view))
        .collect();
    let imports = images::missing(cluster, file, home, frontend).await?;
    let mut images = Vec::from_iter(imports.iter().map(|import| import.name.clone()));
    images.dedup();

    let mut vms = Vec::new();
    for vm in &file.vms {
        vms.push(Step::of(vm, present.remove(&vm.value.name), file, options));
    }
    let networks = networks::plan(everywhere, file).await?;
    let lans = Vec::from_iter(networks.iter().map(|step| &step.definition.name));
    let hosts = HostSteps::plan(everywhere, file).await?;
    let teams = TeamSteps::plan(cluster, file, &lans, &hosts).await?;
    let mut plan = Steps {
        networks,
        volumes: volumes::plan(cluster, file, &images, &teams, &hosts.pool_names()).await?,
        policies: policies::plan(everywhere, file, &teams).await?,
        teams,
        hosts,
        images,
        imports,
        vms,
        attachments: attachments::plan(cluster, file, home, &options.replaced).await?,
        left_over: Vec::new(),
        ended_protections: Vec::new(),
    };

    // The VMs that are left in `present` are not in the file.
    for (name, view) in present {
        if !was_made_by(file, home, &view) {
            continue;
        }
        if options.prunes {
            plan.vms.push(Step {
                old: Some(view),
                ..Step::new(name, Action::Delete)
            });
        } else {
            plan.left_over.push(name);
        }
    }

    let missing = Missing::of(&plan);
    plan.check(cluster, file, &missing).await?;

    // No node can check a VM whose image or volume does not exist yet.
    for step in plan.vms.iter().filter(|step| !step.checked) {
        if let Some((request, at)) = &step.request
            && let Err(rejection) = request.definition.check_limits()
        {
            let text = format!("{}: VM {}: {rejection}", file.position(*at), step.name);
            return Err(Failure::new(FailureKind::Conflict, text).into());
        }
    }
    plan.ended_protections = super::protections::ended_by(cluster, &plan).await?;
    Ok(plan)
}

/// Returns true for a VM of the home project that has the label of this file, and is not in deletion.
fn was_made_by(file: &ClusterFile, home: &ProjectName, view: &DefinitionView) -> bool {
    !view.deleting
        && view.definition.name.project() == home.as_str()
        && file.project.is_some()
        && view.definition.labels.get(PROJECT_LABEL) == file.project.as_ref()
}

impl Steps {
    /// Returns true if anything has to be written before the VMs.
    pub(super) fn precedes_vms(&self) -> bool {
        !self.images.is_empty()
            || !self.networks.is_empty()
            || !self.volumes.is_empty()
            || !self.policies.is_empty()
            || !self.hosts.is_empty()
            || !self.teams.is_empty()
    }

    fn vms_with(&self, is_wanted: fn(Action) -> bool) -> Vec<VmName> {
        let steps = self.vms.iter().filter(|step| is_wanted(step.action));
        steps.map(|step| step.name.clone()).collect()
    }

    /// Checks the steps that had to wait for their images or volumes.
    pub(super) async fn check_unchecked(
        &mut self,
        cluster: &ClusterClient,
        file: &ClusterFile,
    ) -> anyhow::Result<()> {
        self.check(cluster, file, &Missing::default()).await
    }

    async fn check(
        &mut self,
        cluster: &ClusterClient,
        file: &ClusterFile,
        missing: &Missing,
    ) -> anyhow::Result<()> {
        let checks = self
            .vms
            .iter_mut()
            .filter(|step| !step.checked)
            .map(async |step| match step.check(cluster, missing).await {
                Ok(()) => Ok(None),
                Err(error) if is_refusal(&error) => Ok(Some(step.refusal(error, file))),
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
        for refusal in refusals {
            cluster.report(Progress::Failed(&Error::new(refusal)));
        }
        Err(last)
    }
}

/// Changes a definition so that its dry run can pass while the VM that it replaces still exists. The old VM still holds
/// the name, the addresses and the volumes, so the dry run must not ask for them.
fn make_room_beside(old: &DefinitionView, definition: &mut VmDefinition) {
    for card in &mut definition.network_cards {
        card.ip = None;
        card.gateway = None;
        card.mac = None;
    }
    definition
        .volumes
        .retain(|volume| !old.definition.volumes.contains(volume));

    let name: VmName = old
        .id
        .to_string()
        .parse()
        .expect("hexadecimal digits are a name");
    definition.name = name.in_project(&definition.name.project_name());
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
        file: &ClusterFile,
        options: &PlanOptions,
    ) -> Self {
        let name = &vm.value.name;
        let action = match &present {
            Some(view) if !view.deleting && options.replaced.contains(name) => Action::Replace,
            Some(view) if !view.deleting => Action::Change,
            _ => Action::Create,
        };
        let mut step = Self::new(name.clone(), action);
        for (name, value) in &vm.value.container.env {
            step.warnings.extend(warning_about_placeholder(name, value));
        }
        let mut request = PutDefinition::new(vm.value.clone());
        request.start = !options.leaves_stopped;
        request.unchecked_user_data = options.skips_user_data_check;

        // An existing VM keeps its `PROJECT_LABEL`, or its lack of one. Only a new VM gets the label of this file.
        let project = match present {
            Some(view) if action == Action::Change => {
                request = request.expecting(&view);
                view.definition.labels.get(PROJECT_LABEL).cloned()
            }
            old => {
                request.only_new = true;
                step.old = old;
                file.project.clone()
            }
        };
        if let Some(project) = project {
            let project = request
                .definition
                .labels
                .entry(PROJECT_LABEL.to_owned())
                .or_insert(project);
            if Some(&*project) != file.project.as_ref() {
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

    /// Has the node check the step, and keeps its answer. The step stays unchecked while its VM needs a missing object.
    async fn check(
        &mut self,
        cluster: &ClusterClient,
        missing: &Missing,
    ) -> Result<(), ClientError> {
        if let Some(old) = &self.old
            && !old.deleting
        {
            let mut conditions = DeleteDefinition::expecting(old);
            conditions.dry_run = true;
            cluster
                .patiently(async |client| client.delete_definition(&self.name, conditions).await)
                .await?;
        }

        if let Some((request, _)) = &self.request {
            if missing.prevents_dry_run(request) {
                return Ok(());
            }
            let lacks_image = missing.images.contains(&request.definition.image);
            let mut request = request.clone();
            request.dry_run = true;
            if let Some(old) = &self.old {
                make_room_beside(old, &mut request.definition);
            }

            let defined = match write::put(cluster, &request).await {
                // The VM that is replaced still counts against the quota, so this refusal may be wrong. The node checks
                // the quota last, so all other checks have passed.
                Err(error) if self.old.is_some() && error.code() == ErrorCode::OverQuota => {
                    self.checked = true;
                    return Ok(());
                }
                // An existing VM is to get an image that is not imported yet. Only a container gets this error: for any
                // other VM, the node refuses a change of image before it looks for the image.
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

    fn refusal(&self, error: ClientError, file: &ClusterFile) -> anyhow::Error {
        let place = match &self.request {
            Some((_, at)) => file.position(*at),
            None => "--prune".to_owned(),
        };
        let text = error.to_string();
        let code = error.code();
        let mut next_step = "no VM was changed".to_owned();
        if code == ErrorCode::NeedsNewVm {
            next_step += &format!(
                "; `--replace {}` deletes it with its disk, and creates it again",
                self.name
            );
        }
        let kind = match &error {
            ClientError::Fault(fault) if fault.kind == FaultKind::NotFound => FailureKind::NotFound,
            _ => FailureKind::Conflict,
        };
        Failure::new(kind, format!("{place}: VM {}: {text}", self.name))
            .code(code)
            .next_step(next_step)
            .into()
    }
}
