//! Compares a file with the cluster. The node decides by dry runs what each definition would change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_api::{
    ClientError, DefinitionView, DeleteDefinition, Effect, ErrorCode, Fault, FaultKind,
    PutDefinition,
};
use blixard_core::{
    Difference, FeatureLevel, ImageName, LanName, Mebibytes, ProjectName, SnapshotName,
    VmDefinition, VmName, VolumeName,
};
use futures::{StreamExt, TryStreamExt};
use serde::Serialize;

use super::attachments::{self, AttachmentStep};
use super::file::ClusterFile;
use super::frontend::{Frontend, Unattended};
use super::host_steps::HostSteps;
use super::images::{self, Import};
use super::networks::{self, NetworkStep};
use super::policies::{self, PolicyStep};
use super::references::{self, Pull};
use super::teams::TeamSteps;
use super::translation::ServiceSummary;
use super::update::Update;
use super::volumes::{self, VolumeStep};
use super::{PROJECT_LABEL, PlanOptions, refuse_all, root_disks, services, write};
use crate::cluster::ClusterClient;
use crate::compose::Dependency;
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
    /// The translation of a Compose project.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) services: Vec<ServiceSummary>,
    /// Its differences from Docker, each with file and line.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) notes: Vec<String>,
    #[serde(flatten)]
    pub(super) teams: TeamSteps,
    #[serde(flatten)]
    pub(super) hosts: HostSteps,
    /// Policies to create or change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) policies: Vec<PolicyStep>,
    /// Images to import.
    pub(super) images: Vec<ImageName>,
    /// Those from the file's `images`, once for each project that gets one.
    #[serde(skip)]
    pub(super) imports: Vec<Import>,
    /// Those for the references of VMs.
    #[serde(skip)]
    pub(super) pulls: Vec<Pull>,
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
    /// Snapshot that was taken before the update of a container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) snapshot: Option<SnapshotName>,
    /// VM to delete first, as it was read. It may be in deletion already.
    #[serde(skip)]
    pub(super) old: Option<DefinitionView>,
    /// Request that creates or changes the VM, and the position of its definition.
    #[serde(skip)]
    pub(super) request: Option<(PutDefinition, String)>,
    /// Present definition of a VM that is to get another image.
    #[serde(skip)]
    old_version: Option<Box<VmDefinition>>,
    /// Folders of `VOLUME` in the image. `None` unless the file names the image by a reference.
    #[serde(skip)]
    pub(super) declared_volumes: Option<Vec<String>>,
    #[serde(skip)]
    pub(super) update: Option<Update>,
    /// True for the service of a Compose project.
    #[serde(skip)]
    pub(super) is_service: bool,
    #[serde(skip)]
    pub(super) dependencies: Vec<Dependency>,
}

/// Makes the plan.
///
/// # Errors
/// When the cluster cannot be read, or refuses a part of the plan. All refusals but the last are reported as progress.
pub(super) async fn make_steps(
    cluster: &ClusterClient,
    file: &mut ClusterFile,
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

    // These steps complete the definitions of the file.
    services::check_owners(cluster, file, &present)?;
    let mut resolved =
        references::resolve(cluster, file, home, options, &present, frontend).await?;
    services::complete(cluster, file, home, &present, &resolved.declared_volumes).await?;
    let file = &*file;

    let imports = images::missing(cluster, file, home, frontend).await?;
    let mut images = Vec::from_iter(imports.iter().map(|import| import.name.clone()));
    images.extend(resolved.pulls.iter().map(|pull| pull.name.clone()));
    images.dedup();

    let mut vms = Vec::new();
    let mut present_disks = Vec::new();
    for (index, vm) in file.vms.iter().enumerate() {
        let view = present.remove(&vm.value.name);
        present_disks.push(view.as_ref().and_then(|view| root_size(&view.definition)));
        let mut step = Step::of(file, index, view, options);
        step.declared_volumes = resolved.declared_volumes.remove(&step.name);
        if step.is_service && step.action == Action::Change {
            step.warnings
                .extend(services::warning_about_state(cluster, &step.name).await?);
        }
        vms.push(step);
    }
    let networks = networks::plan(everywhere, file).await?;
    let lans = Vec::from_iter(networks.iter().map(|step| &step.definition.name));
    let hosts = HostSteps::plan(everywhere, file).await?;
    let teams = TeamSteps::plan(cluster, file, &lans, &hosts).await?;
    let mut plan = Steps {
        services: Vec::new(),
        notes: file
            .stack
            .iter()
            .flat_map(|stack| stack.notes.clone())
            .collect(),
        pulls: resolved.pulls,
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
        let mut inactive = file.stack.iter().flat_map(|stack| &stack.inactive);
        if !was_made_by(file, home, &view) || inactive.any(|vm| *vm == name.base()) {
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
    plan.check(cluster, &missing).await?;

    // No node can check a VM whose image or volume does not exist yet.
    for step in plan.vms.iter().filter(|step| !step.checked) {
        if let Some((request, position)) = &step.request
            && let Err(rejection) = request.definition.check_limits()
        {
            let text = format!("{position}: VM {}: {rejection}", step.name);
            return Err(Failure::new(FailureKind::Conflict, text).into());
        }
    }
    plan.ended_protections = super::protections::ended_by(cluster, &plan).await?;

    for (index, (step, present_disk)) in plan.vms.iter().zip(present_disks).enumerate() {
        if let Some(service) = file.service(index)
            && let Some((request, _)) = &step.request
        {
            let vm = &request.definition;
            let disk = root_size(vm).or(present_disk);
            plan.services
                .push(ServiceSummary::new(file, service, vm, disk));
        }
    }
    Ok(plan)
}

fn root_size(vm: &VmDefinition) -> Option<Mebibytes> {
    Some(vm.disks.first()?.size)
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
    pub(super) async fn check_unchecked(&mut self, cluster: &ClusterClient) -> anyhow::Result<()> {
        self.check(cluster, &Missing::default()).await
    }

    async fn check(&mut self, cluster: &ClusterClient, missing: &Missing) -> anyhow::Result<()> {
        let unchecked = self.vms.iter_mut().filter(|step| !step.checked);
        let requests = unchecked.filter_map(|step| Some(&mut step.request.as_mut()?.0));
        let new_vms = requests.filter(|request| request.only_new);
        root_disks::complete(cluster, new_vms.map(|request| &mut request.definition)).await?;

        // Below this level, an update makes a new VM, which has no snapshots, and no node rereads a file.
        let has_fifth_level = self.vms.iter().any(Step::depends_on_level)
            && has_level(cluster, FeatureLevel::FIFTH).await?;

        let checks = self
            .vms
            .iter_mut()
            .filter(|step| !step.checked)
            .map(async |step| {
                if has_fifth_level && let Err(error) = step.use_fifth_level(cluster).await {
                    return Ok(Some(error.context(step.subject())));
                }
                match step.check(cluster, missing).await {
                    Ok(()) => Ok(None),
                    Err(error) if is_refusal(&error) => Ok(Some(step.refusal(error))),
                    Err(error) => Err(error),
                }
            });
        let refusals: Vec<_> = futures::stream::iter(checks)
            .buffered(DRY_RUNS_MAX)
            .try_collect()
            .await?;
        refuse_all(cluster, refusals.into_iter().flatten().collect())
    }
}

/// Returns true if the cluster has at least this feature level.
pub async fn has_level(cluster: &ClusterClient, level: FeatureLevel) -> Result<bool, ClientError> {
    match cluster
        .patiently(async |client| client.feature_level(true).await)
        .await
    {
        Err(error) if error.needs_upgrade() => Ok(false),
        view => Ok(view?.level >= level.number()),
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
            snapshot: None,
            old: None,
            request: None,
            old_version: None,
            declared_volumes: None,
            update: None,
            is_service: false,
            dependencies: Vec::new(),
        }
    }

    /// Returns the step for the VM with this index in the file.
    fn of(
        file: &ClusterFile,
        index: usize,
        present: Option<DefinitionView>,
        options: &PlanOptions,
    ) -> Self {
        let vm = &file.vms[index];
        let name = &vm.value.name;
        let action = match &present {
            Some(view) if !view.deleting && options.replaced.contains(name) => Action::Replace,
            Some(view) if !view.deleting => Action::Change,
            _ => Action::Create,
        };
        let mut step = Self::new(name.clone(), action);
        if let Some(service) = file.service(index) {
            step.is_service = true;
            step.dependencies.clone_from(&service.dependencies);
        } else {
            for (name, value) in &vm.value.container.env {
                step.warnings.extend(warning_about_placeholder(name, value));
            }
        }
        let mut request = PutDefinition::new(vm.value.clone());
        request.start = !options.leaves_stopped;
        request.unchecked_user_data = options.skips_user_data_check;

        // An existing VM keeps its `PROJECT_LABEL`, or its lack of one. Only a new VM gets the label of this file.
        let project = match present {
            Some(view) if action == Action::Change => {
                request = request.expecting(&view);
                let project = view.definition.labels.get(PROJECT_LABEL).cloned();
                if view.definition.image != vm.value.image {
                    step.old_version = Some(Box::new(view.definition));
                }
                project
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
            request: Some((request, file.position_of_vm(index))),
            ..step
        }
    }

    fn depends_on_level(&self) -> bool {
        let Some((request, _)) = &self.request else {
            return false;
        };
        let keeps_files = !request.only_new && !request.definition.first_boot.files.is_empty();
        !self.checked && (self.old_version.is_some() || keeps_files)
    }

    /// Plans the update of a container, and has the node read the VM's documents again.
    async fn use_fifth_level(&mut self, cluster: &ClusterClient) -> anyhow::Result<()> {
        let Some((request, _)) = &mut self.request else {
            return Ok(());
        };
        let new = &request.definition;
        request.reread_files = !request.only_new && !new.first_boot.files.is_empty();
        if let Some(old) = &self.old_version {
            self.update = Update::plan(cluster, old, new, self.declared_volumes.as_ref()).await?;
            self.set_differences(Vec::new());
        }
        Ok(())
    }

    /// Keeps the differences that a node has found, in the form that the user sees.
    pub(super) fn set_differences(&mut self, mut differences: Vec<Difference>) {
        if let Some(update) = &self.update {
            update.describe(&mut differences);
        }
        if self.is_service {
            services::describe(&mut differences);
        }
        self.differences = differences;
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
            if let Some(update) = &self.update
                && (update.is_on || lacks_image)
            {
                // The node can check only the other changes now.
                request.definition.image = update.old_image.clone();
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
            if defined.effect == Effect::Unchanged && self.update.is_none() {
                self.action = Action::None;
            }
            self.set_differences(defined.differences);
            self.warnings.extend(defined.warnings);
        }
        self.checked = true;
        Ok(())
    }

    /// Returns the beginning of a refusal.
    fn subject(&self) -> String {
        let place = match &self.request {
            Some((_, position)) => position,
            None => "--prune",
        };
        format!("{place}: VM {}", self.name)
    }

    fn refusal(&self, error: ClientError) -> anyhow::Error {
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
        Failure::new(kind, format!("{}: {text}", self.subject()))
            .code(code)
            .next_step(next_step)
            .into()
    }
}
