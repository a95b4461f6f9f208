//! Restores a backup: first its image, if the cluster lacks that, then its VM. Release 0.3.0 has a route for each of the
//! two steps.

use axum::extract::State;
use axum::response::Response;
use blixard_api::{AddImage, Fault, ImageSource, JobView, RestoreBackup};
use blixard_core::copies::CopyPlace;
use blixard_core::{
    BackupRestore, Change, ImageName, Manifest, OperationChange, OperationId, Point, PointId,
    ProjectName, TargetName, Vm, VmDefinition, VmName,
};
use blixard_repository::{ImageFile, PointManifest, Progress, Subject, VmStore};
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::api::faults::{BackupFault, CopiesFault};
use crate::api::handlers::image;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, RequestContext, new_id};
use crate::api::messages::response::Json;
use crate::api::services::backup_target::{check_target, respond_with};
use crate::api::services::job::VmFromPoint;
use crate::api::state::Server;

/// Chunks of an image that wait for the blob store.
const CHUNKS_WAITING_MAX: usize = 4;
/// Length of the part of an image's name that stays when a suffix is added.
const NAME_STEM_CHARS_MAX: usize = 50;

fn unrestorable(reason: impl ToString) -> BackupFault {
    let reason = reason.to_string();
    BackupFault::CannotBeRestored { reason }
}

/// Backup whose manifest was read.
#[derive(Clone)]
struct OpenBackup {
    target: TargetName,
    store: VmStore,
    manifest: PointManifest,
}

async fn open(server: &Server, target: &TargetName, id: PointId) -> Result<OpenBackup, Fault> {
    let store = server.find_backup(target, id).await?.store;
    let name = target.clone();
    let read = move || {
        Ok(OpenBackup {
            target: name,
            manifest: store.manifest(id)?,
            store,
        })
    };
    server.call_target(target, read).await
}

/// Opens a backup, and checks that the client may use it. Also returns the project that will own the backup's image if
/// the image has to be imported; `None` means that all projects share the image.
async fn open_for(
    server: &Server,
    access: &Access,
    target: &TargetName,
    id: PointId,
) -> Result<(OpenBackup, Option<ProjectName>), Fault> {
    server.read_barrier(Freshness::default()).await?;
    let raft = &server.inner.raft;
    raft.read(|state| check_target(state, access, target))?;
    let backup = open(server, target, id).await?;

    let project = backup.manifest.vm.name.project_name();
    if access.rights().in_project(project.as_str()).is_none() {
        let target = target.clone();
        return Err(BackupFault::NotFound { target, backup: id }.into());
    }
    let owner = access.image_owner(&project)?;
    raft.read(|state| {
        state.check_project(&project)?;
        state.check_target_in(project.as_str(), target)
    })?;
    Ok((backup, owner))
}

/// Returns the name for the new VM of a backup, in the project of the backup.
fn new_name(backup: &OpenBackup, name: Option<VmName>) -> Result<Option<VmName>, Fault> {
    let original = &backup.manifest.vm.name;
    let Some(name) = name else { return Ok(None) };
    let name = name.in_project(&original.project_name());
    original.check_same_project(&name)?;
    Ok(Some(name))
}

/// Begins the operation that restores a backup. Returns a note for the user about each pool or device of the backup
/// that the new VM will lack.
pub(crate) async fn begin(
    server: &Server,
    context: RequestContext,
    access: &Access,
    id: OperationId,
    mut request: BackupRestore,
) -> Result<Vec<String>, Fault> {
    if request.take_over && request.name.is_none() {
        return Err(BackupFault::TakeoverNeedsName.into());
    }
    let (backup, owner) = open_for(server, access, &request.target, request.backup).await?;
    request.name = new_name(&backup, request.name)?;
    request.project = owner;
    let notes = server
        .inner
        .raft
        .read(|state| notes_on(state, &backup.manifest.vm, &request));
    if missing_image(server, &backup)?.is_none() {
        let restored = restore_vm(server, context, id, &request, backup.manifest);
        return restored.await.map(|_| notes);
    }

    // The import may take hours, so a name that is taken is reported now.
    let subject = &backup.manifest.vm;
    server.inner.raft.read(|state| match &request.name {
        Some(name) => check_name(state, name),
        None if state.vms.contains_key(&subject.id) => Ok(()),
        None => check_name(state, &subject.name),
    })?;
    let import = OperationChange::Import(server.inner.me, request);
    let change = Change::Operation(id, import);
    server.change(context, change).await.map(|_| notes)
}

/// Describes the pools and devices of a backup that this cluster lacks, if the restore creates a VM.
fn notes_on(
    state: &blixard_core::State,
    subject: &Subject,
    request: &BackupRestore,
) -> Vec<String> {
    if request.name.is_none() && state.vms.contains_key(&subject.id) {
        return Vec::new();
    }
    let mut notes = match original_or_copy(state, subject, subject.name.clone(), request) {
        Ok(mut definition) => state.leave_out_missing(&mut definition, None),
        // The restore reports this fault.
        Err(_) => Vec::new(),
    };
    for (serial, mut pool) in subject.volume_pools.clone() {
        let note = state.replace_missing_pool(subject.name.project(), &mut pool, None);
        notes.extend(note.map(|note| format!("{note} of volume {serial}")));
    }
    notes
}

/// Carries out the import of a restore, and begins its next step.
pub(crate) async fn import_and_restore(
    server: &Server,
    context: RequestContext,
    id: OperationId,
    request: &BackupRestore,
    progress: Progress,
) -> Result<(), Fault> {
    let backup = open(server, &request.target, request.backup).await?;
    if let Some(name) = missing_image(server, &backup)? {
        import(
            server,
            context,
            &backup,
            name,
            request.project.clone(),
            progress,
        )
        .await?;
    }
    let restored = restore_vm(server, context, id, request, backup.manifest);
    restored.await.map(drop)
}

/// Returns the name under which the image of a backup has to be imported, unless the cluster has a copy.
fn missing_image(server: &Server, backup: &OpenBackup) -> Result<Option<ImageName>, Fault> {
    let subject = &backup.manifest.vm;
    let wanted = subject.definition().map_err(unrestorable)?.image;
    Ok(server
        .inner
        .raft
        .read(|state| match subject.image_in(state) {
            Some(image) if !image.holders.is_empty() => None,
            // The last copy was lost with a node. The import brings it back.
            Some(image) => Some(
                state
                    .name_of_image_in(subject.name.project(), image)
                    .clone(),
            ),
            None if is_name_free(state, subject, &wanted) => Some(wanted.clone()),
            None => Some(with_suffix(&wanted, &subject.image)),
        }))
}

/// Returns true if no other content has the name that the image of a backup wants.
fn is_name_free(state: &blixard_core::State, subject: &Subject, name: &ImageName) -> bool {
    // Below feature level 5, the names of all projects are in one catalog.
    let named = if state.level < blixard_core::FeatureLevel::FIFTH {
        state.image_named(name)
    } else {
        state.image_in(subject.name.project(), name)
    };
    named.is_none_or(|image| subject.has_image(&image.manifest))
}

pub(crate) async fn import_image(
    State(server): State<Server>,
    access: Access,
    context: RequestContext,
    Path((target, id)): Path<(TargetName, PointId)>,
) -> Result<Response, Fault> {
    let (backup, owner) = open_for(&server, &access, &target, id).await?;
    let name = missing_image(&server, &backup)?;
    Ok(respond_with(|_, progress| async move {
        let Some(name) = name else { return Ok(()) };
        import(&server, context, &backup, name, owner, progress).await
    }))
}

async fn import(
    server: &Server,
    context: RequestContext,
    backup: &OpenBackup,
    name: ImageName,
    owner: Option<ProjectName>,
    progress: Progress,
) -> Result<(), Fault> {
    backup.store.pace(server.pacing(&progress));
    for file in backup.manifest.vm.image_files() {
        import_file(server, backup.clone(), file, progress.clone()).await?;
    }

    let request = AddImage {
        name,
        source: source_of(&backup.manifest.vm.image),
    };
    // The image has served the VM before, so it need not prove that it boots.
    let purpose = image::Purpose {
        operation: None,
        data: true,
        architecture: Some(backup.manifest.vm.architecture),
    };
    let added = image::add_for(server.clone(), context, owner, purpose, request);
    added.await.map(drop)
}

/// Returns the name for an image whose own name belongs to other content.
fn with_suffix(name: &ImageName, image: &Manifest) -> ImageName {
    let stem: String = name.as_str().chars().take(NAME_STEM_CHARS_MAX).collect();
    format!("{stem}-{}", image.id().short())
        .parse()
        .expect("a part of a name with a short hash is a name")
}

fn source_of(image: &Manifest) -> ImageSource {
    match image {
        Manifest::Disk(disk) => ImageSource::Disk {
            disk: disk.part.hash,
        },
        Manifest::Kernel {
            kernel,
            initrd,
            root,
            cmdline,
        } => ImageSource::Kernel {
            kernel: kernel.hash,
            initrd: initrd.map(|initrd| initrd.hash),
            root: root.map(|root| root.part.hash),
            cmdline: cmdline.clone(),
        },
    }
}

/// Stores a file of a backup's image like an upload, so that it gets the same checks.
async fn import_file(
    server: &Server,
    backup: OpenBackup,
    file: ImageFile,
    progress: Progress,
) -> Result<(), Fault> {
    let OpenBackup {
        target,
        store,
        manifest,
    } = backup;
    let (send, chunks) = mpsc::channel(CHUNKS_WAITING_MAX);
    let read = server.on_target(&target, move || {
        for chunk in store.image_file(&manifest, &file, &progress)? {
            if send.blocking_send(Bytes::from(chunk?)).is_err() {
                // The blob store has failed, and reports why.
                break;
            }
        }
        Ok(())
    });
    let chunks = futures::stream::unfold(chunks, |mut chunks| async move {
        Some((Ok(chunks.recv().await?), chunks))
    });

    let (read, blob) = tokio::join!(read, image::store_upload(server, chunks));
    // A blob with the wrong hash will never become part of an image, so its upload is released with `mark_used`.
    let is_whole = blob.as_ref().is_ok_and(|blob| blob.hash == file.part.hash);
    if !is_whole {
        server
            .inner
            .uploads
            .mark_used(blob.iter().map(|blob| blob.hash));
    }
    read?;
    blob?;
    if !is_whole {
        let file = file.name.to_string();
        return Err(BackupFault::FileIsDamaged { file }.into());
    }
    Ok(())
}

pub(crate) async fn restore(
    State(server): State<Server>,
    access: Access,
    Path((target, id)): Path<(TargetName, PointId)>,
    Body(context, request): Body<RestoreBackup>,
) -> Result<Json<JobView>, Fault> {
    let (backup, _) = open_for(&server, &access, &target, id).await?;
    if let Some(job) = server.earlier_new_vm(context)? {
        return Ok(Json(job));
    }

    let mut restore = BackupRestore::new(target, id);
    restore.name = new_name(&backup, request.name)?;
    let operation = OperationId(new_id(context)?);
    let restored = restore_vm(&server, context, operation, &restore, backup.manifest);
    restored.await.map(Json)
}

/// Begins to write a backup whose image the cluster has, to its VM or to a new one.
async fn restore_vm(
    server: &Server,
    context: RequestContext,
    id: OperationId,
    request: &BackupRestore,
    manifest: PointManifest,
) -> Result<JobView, Fault> {
    let raft = &server.inner.raft;
    let subject = manifest.vm;
    let volumes = manifest.point.volumes.clone();
    let present = raft.read(|state| state.vms.get(&subject.id).cloned());
    if let Some(vm) = &present
        && request.name.is_none()
    {
        raft.read(|state| check_image(state, vm, &subject))?;
        raft.read(|state| state.check_volumes_of_point(vm, &volumes))?;
        if request.recovers || raft.read(|state| has_lost_disks(state, vm)) {
            return recover_from(server, context, id, vm, request, &manifest.point).await;
        }
        let restored = server.restore(context, id, vm.id, request.source(), request.restart);
        return restored.await;
    }

    let name = request.name.as_ref().unwrap_or(&subject.name).clone();
    let definition = raft.read(|state| definition_for(state, &subject, name, request))?;
    let mut volume_pools = subject.volume_pools;
    for pool in volume_pools.values_mut() {
        raft.read(|state| state.replace_missing_pool(definition.name.project(), pool, None));
    }
    let vm = VmFromPoint {
        // A missing VM keeps its id, and so its MAC address and its identity for cloud-init.
        id: present.is_none().then_some(subject.id),
        definition,
        files: subject.files,
        source: request.source(),
        volumes,
        volume_pools,
        takes_over: request.take_over.then_some(subject.id),
    };
    server.create_vm_from(context, id, vm).await
}

/// Returns true if a VM cannot get its disks back by the return of a node.
fn has_lost_disks(state: &blixard_core::State, vm: &Vm) -> bool {
    let all_nodes = state.nodes.keys().copied().collect();
    state.has_stamps() && state.problem_of_disks(vm, &all_nodes).is_some()
}

/// Begins to write a backup to a VM that has lost disks, on a node that has room for them.
async fn recover_from(
    server: &Server,
    context: RequestContext,
    id: OperationId,
    vm: &Vm,
    request: &BackupRestore,
    point: &Point,
) -> Result<JobView, Fault> {
    let raft = &server.inner.raft;
    let name = &vm.name;
    let place = CopyPlace::Backup(request.target.clone(), Some(request.backup));
    let mut survey = server.survey_nodes(vm).await;
    let backup = raft.read(|state| state.copy_of_point(vm, place.clone(), point));
    survey.found.push(backup);
    let options = raft.read(|state| survey.options(state, vm.id))?;

    // The disks may have returned since the request, because the import of an image may have taken hours.
    if options.problem.is_none() {
        return Err(CopiesFault::DisksAreBack(name.clone()).into());
    }
    // The VM may leave a node that does not answer only if the user has asked for a recovery.
    let own = vm.placement.map(|at| at.node);
    if !request.recovers && own.is_some_and(|node| !survey.reachable.contains(&node)) {
        return Err(CopiesFault::OwnNodeIsSilent(name.clone()).into());
    }

    let mut candidates = options.candidates.into_iter();
    let candidate = candidates.find(|candidate| candidate.place == place);
    let candidate = candidate.ok_or_else(|| CopiesFault::Diskless(name.clone()))?;
    let mut recovery = candidate.recovery.map_err(unrestorable)?;
    recovery.starts = request.restart && (request.recovers || vm.should_run());
    server
        .recover(context, id, recovery, &survey.reachable)
        .await?;
    server.job_view(id.into(), vm.id)
}

fn check_name(state: &blixard_core::State, name: &VmName) -> Result<(), Fault> {
    match state.vm_named(name) {
        Some(_) => Err(BackupFault::NameTaken(name.clone()).into()),
        None => Ok(()),
    }
}

/// Checks that a backup fits the image of an existing VM, so that it can replace the VM's disks.
fn check_image(state: &blixard_core::State, vm: &Vm, subject: &Subject) -> Result<(), Fault> {
    let is_same = state
        .images
        .get(&vm.image())
        .is_some_and(|image| subject.has_image(&image.manifest));
    if is_same && state.boot_mode(vm).cdrom == subject.boot_mode.cdrom {
        return Ok(());
    }
    // A container may have changed its image since the backup. The restore then returns it to the backup's image.
    if state.has_stamps()
        && state.is_container(vm)
        && let Some(image) = subject.image_in(state)
    {
        state
            .check_can_use_image(vm, image.id)
            .map_err(unrestorable)?;
        return Ok(());
    }
    Err(BackupFault::VmHasAnotherImage(vm.name.clone()).into())
}

/// Returns the definition of a backup's VM under a name, or that of a copy if the VM still exists.
fn original_or_copy(
    state: &blixard_core::State,
    subject: &Subject,
    name: VmName,
    request: &BackupRestore,
) -> Result<VmDefinition, Fault> {
    let mut definition = subject.definition().map_err(unrestorable)?;
    if state.vms.contains_key(&subject.id) {
        let policy = definition.backup.take();
        let snapshots = definition.snapshots;
        let domains = definition.card().domains.clone();
        definition = definition.cloned_as(name.clone());
        // A copy that takes over from the original gets the future writes, so it keeps the schedules of backups and
        // snapshots, and the visitors of the domains.
        if request.take_over {
            definition.backup = policy;
            definition.snapshots = snapshots;
            if !domains.is_empty() {
                definition.card_mut().domains = domains;
            }
        }
    }
    definition.name = name;
    Ok(definition)
}

/// Returns the definition with which this cluster creates the VM of a backup, or a copy of it.
fn definition_for(
    state: &blixard_core::State,
    subject: &Subject,
    name: VmName,
    request: &BackupRestore,
) -> Result<VmDefinition, Fault> {
    check_name(state, &name)?;
    let image = subject.image_in(state).ok_or(BackupFault::ImageNotFound)?;
    let mut definition = original_or_copy(state, subject, name, request)?;
    state.leave_out_missing(&mut definition, None);
    definition.image = state
        .name_of_image_in(definition.name.project(), image)
        .clone();

    let named = state.image_in(definition.name.project(), &definition.image);
    if named.is_some_and(|named| named.id != image.id) {
        return Err(BackupFault::ProjectHasAnotherImage(definition.image).into());
    }

    let known = state.architecture_of_image(image.id);
    if known != subject.architecture {
        return Err(Fault::from(BackupFault::OtherArchitecture {
            image: definition.image,
            of_backup: subject.architecture,
            of_image: known,
        }));
    }

    // The image may boot in another way in this cluster.
    let mode = state.boot_mode_of_image(image.id);
    definition.cdrom |= subject.boot_mode.cdrom && !mode.cdrom;
    if mode.firmware != subject.boot_mode.firmware {
        definition.firmware = Some(subject.boot_mode.firmware);
    }

    // A backup holds no CD images, apart from the VM's own image. Drives whose image the project lacks are emptied.
    for drive in &mut definition.hardware.cds {
        drive
            .image
            .take_if(|name| state.image_in(subject.name.project(), name).is_none());
    }
    definition
        .placement
        .node
        .take_if(|node| !state.nodes.contains_key(node));
    // A schedule whose target is missing or forbidden here continues on the target of this backup.
    if let Some(policy) = &mut definition.backup {
        let is_usable = state.target(&policy.target).is_ok()
            && state
                .check_target_in(subject.name.project(), &policy.target)
                .is_ok();
        if !is_usable {
            policy.target = request.target.clone();
        }
    }
    Ok(definition)
}
