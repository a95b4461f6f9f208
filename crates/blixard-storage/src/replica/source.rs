//! Sends points and snapshots of this node's VMs and volumes. Only a node that the state names for a replica gets data.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use blixard_agent::login_authority;
use blixard_agent::stamps::PendingPoint;
use blixard_consensus::runner::DiskLock;
use blixard_core::steps::PointInfo;
use blixard_core::{DiskGroup, DiskId, NodeId, PointLogin, State, VmId};
use blixard_hypervisor::{GuestError, Launch, Piece, Place, StoredDisk, Tracking};
use blixard_repository::stream::{self, Frame};
use blixard_repository::{Object, Progress};
use blixard_runtime::{clock, tasks};

use super::receivers::{Receivers, served_group};
use crate::context::{Context, SCRATCH_RESERVE_BYTES};
use crate::failure::driver_error;
use crate::ids::random_id;
use crate::point::{receivers_of, replica_receiver};
use crate::wire::flow::{AnswerStreams, Outgoing};
use crate::wire::{self, Asker, ChunkHash, Held, StampedPoint};

/// Point that a replica asks for.
pub(crate) struct WantedPoint {
    pub(crate) group: DiskId,
    pub(crate) disks: Vec<DiskId>,
    pub(crate) held: BTreeMap<DiskId, Held>,
}

/// A point that has passed all checks, with everything that is needed to read it.
struct Planned {
    group: DiskGroup,
    launch: Option<Launch>,
    info: PointInfo,
    pending: PendingPoint,
    tracking: Tracking,
    /// Hashes of the chunks that the replica has, by the serial number of the disk.
    hashes: BTreeMap<Option<String>, BTreeMap<u64, ChunkHash>>,
}

fn login_of(state: &State, group: &DiskGroup) -> Option<PointLogin> {
    login_authority::for_point(state, state.vms.get(&group.vm()?)?)
}

/// Sends objects of the snapshots of a VM.
pub(crate) async fn send_objects(
    context: &Arc<Context>,
    vm: VmId,
    objects: Vec<Object>,
    asker: Asker,
    mut streams: AnswerStreams,
) -> io::Result<()> {
    let folder = context
        .raft
        .read(|state| folder_for(context, state, vm, asker.node));
    let store = context
        .blocking(move |context| context.snapshots_in(&folder?))
        .await;
    streams.begin(store.as_ref().map(drop)).await?;
    let store = store?;

    let link = context.peers.link(asker.peer, Progress::new(|| Ok(())));
    let mut outgoing = streams.rest(link);
    tasks::blocking(move || {
        for object in objects {
            let stored = store.stored(object);
            outgoing.send([wire::answer(stored.as_ref().map(drop))?])?;
            outgoing.send_counted(stored?)?;
        }
        outgoing.finish()
    })
    .await?
}

/// Returns the folder with the snapshots of a VM. Fails unless `asking` keeps a replica of the VM, or is the VM's new
/// node and collects the snapshots that a failover has left here.
fn folder_for(context: &Context, state: &State, vm: VmId, asking: NodeId) -> io::Result<PathBuf> {
    let own = context.vms.join(vm.to_string());
    let disk = DiskId::of_vm(vm);
    let placement = state.vms.get(&vm).and_then(|vm| vm.placement);
    let has_vm = placement.is_some_and(|placement| placement.node == asking);
    if !has_vm || state.uncollected_snapshots(vm, context.me).is_empty() {
        served_group(state, disk, context.me, asking)?;
        return Ok(own);
    }

    // The folder of a VM whose last writes could not be saved has not become a replica.
    let has_replica = state
        .replica(disk, context.me)
        .is_some_and(|replica| replica.is_whole());
    if !has_replica && own.exists() {
        return Ok(own);
    }
    Ok(context.files.folder(Place::Replicas, disk))
}

/// Sends a point of a group.
pub(crate) async fn send_point(
    context: &Arc<Context>,
    receivers: &Receivers,
    wanted: WantedPoint,
    asker: Asker,
    mut streams: AnswerStreams,
) -> io::Result<()> {
    let group = wanted.group;
    let node = asker.node;
    // This check precedes `turn`, which would create an entry for any node that asks.
    if let Err(error) = context
        .raft
        .read(|state| served_group(state, group, context.me, node))
    {
        return streams.begin::<()>(Err(&error)).await;
    }
    let turn = receivers.turn(group, node).await;
    let planned = plan_point(context, wanted, node).await;
    if let Ok(planned) = &planned {
        receivers.note_sent(group, node, planned.info.mark);
    }
    let head = planned.as_ref().map(|planned| StampedPoint {
        info: planned.info,
        stamps: planned.pending.stamps.clone(),
    });
    streams.begin(head).await?;
    let mut planned = planned?;

    let progress = interruptible_progress(context, &planned);
    receivers.set_progress(group, node, Some(progress.clone()));
    let mut outgoing = streams.rest(context.peers.link(asker.peer, progress.clone()));
    let receivers = receivers.clone();
    context
        .blocking(move |context| {
            let _turn = turn;
            let mut is_cut = false;
            let read = read_point(context, &mut planned, &progress, &mut outgoing, &mut is_cut);
            receivers.set_progress(group, node, None);

            // After a frame that was sent in part, the replica could take the end frame for the rest of that frame.
            if is_cut {
                return read;
            }
            outgoing.send([stream::encode_end(&read)])?;
            outgoing.finish()
        })
        .await
}

async fn plan_point(
    context: &Arc<Context>,
    mut wanted: WantedPoint,
    node: NodeId,
) -> io::Result<Planned> {
    let id = wanted.group;
    let mut info = PointInfo::new(random_id()?.into(), clock::now());
    let mut tracking = Tracking::new(replica_receiver(node), info.mark.to_string());
    tracking.is_replica = true;
    let group = context.raft.read(|state| {
        let group = served_group(state, id, context.me, node)?;
        state.check_source(&group).map_err(io::Error::other)?;
        if group.disk_ids() != wanted.disks {
            let text = format!("the disks of {} are being changed", group.name);
            return Err(io::Error::other(text));
        }
        info.version = state.version_at_rest(&group);
        info.login = login_of(state, &group);
        // The guard answers no flush beyond the stream while the record exists, so this point has all flushed writes too.
        if let Some(record) = state.sync_of(id.owning_vm())
            && record.replica == node
        {
            info.stream = Some(record.stream);
        }
        tracking.receivers = receivers_of(state, id);
        Ok(group)
    })?;

    let mut launch = None;
    if let Some(vm) = group.vm() {
        let described = context.agent.describe_disks(vm).await;
        let launch = launch.insert(described.map_err(io::Error::other)?);
        let ids = Vec::from_iter(wanted.disks.iter().map(DiskId::to_string));
        if !wanted.disks.contains(&id) {
            launch.disks.clear();
        }
        launch.volumes.retain(|volume| ids.contains(&volume.id));
    }

    let disks = wanted.disks.clone();
    let held = Vec::from_iter(wanted.held.values().filter_map(|held| held.stamp.clone()));
    let pending = context.blocking(move |context| context.stamps.begin_point(&disks, &held));
    let pending = pending.await?;

    let mut hashes = BTreeMap::new();
    for disk in &group.disks {
        let serial = disk.serial.as_ref().map(ToString::to_string);
        let held = wanted.held.remove(&disk.id).unwrap_or_default();
        if let Some(mark) = held.mark {
            tracking.since.insert(serial.clone(), mark.to_string());
        }
        let own = BTreeMap::from_iter(held.hashes.into_iter().flatten());
        tracking
            .extra_chunks
            .insert(serial.clone(), own.keys().copied().collect());
        hashes.insert(serial, own);
    }
    Ok(Planned {
        group,
        launch,
        info,
        pending,
        tracking,
        hashes,
    })
}

/// Returns the `Progress` of a point. Its check aborts the point when other work needs disks that no guest has open, or
/// when free space runs low.
fn interruptible_progress(context: &Arc<Context>, planned: &Planned) -> Progress {
    let context = context.clone();
    let id = planned.group.id;
    let vm = planned.group.vm();
    let version = planned.info.version;
    let space = context.space_of(&planned.group.disk_ids());
    Progress::new(move || {
        let is_wanted_by_agent = vm.is_some_and(|vm| context.agent.needs_disk(vm));
        // Only disks at rest have a version.
        let is_wanted_at_rest = version.is_some() && {
            let locks = context.runner.locks();
            let has_job = vm.is_some_and(|vm| locks.is_wanted(DiskLock::Job(vm)));
            // A volume that is attached to a VM of this node stops being a group of its own, so its version becomes
            // `None`.
            let present_version = context
                .raft
                .read(|state| state.version_at_rest(&state.disk_group(id)?));
            has_job || present_version != version
        };
        if is_wanted_by_agent || is_wanted_at_rest {
            return Err(io::Error::other("other work needs the disks"));
        }
        space.check(SCRATCH_RESERVE_BYTES)
    })
}

/// Returns true if the hashes of a replica's disk show that a chunk has this content already.
fn has_chunk(hashes: Option<&BTreeMap<u64, ChunkHash>>, chunk: u64, content: &[u8]) -> bool {
    let hash = hashes.and_then(|hashes| hashes.get(&chunk));
    hash.is_some_and(|hash| *hash == wire::hash_of(content))
}

/// Sends the frames of a point. Sets `is_cut` if an error has cut a frame off.
fn read_point(
    context: &Context,
    planned: &mut Planned,
    progress: &Progress,
    outgoing: &mut Outgoing,
    is_cut: &mut bool,
) -> io::Result<()> {
    let mut known: Option<&BTreeMap<u64, ChunkHash>> = None;
    let mut sink = |piece: Piece| {
        planned.pending.fix()?;
        progress.count(&piece)?;

        // An empty part stands for a chunk that the replica has.
        let piece = match &piece {
            Piece::Data(chunk, content) if has_chunk(known, *chunk, content) => {
                Piece::Part(0, Vec::new())
            }
            Piece::Zeros(chunk) if has_chunk(known, *chunk, &[]) => Piece::Part(0, Vec::new()),
            Piece::Disk { volume, .. } => {
                known = planned.hashes.get(volume);
                piece
            }
            _ => piece,
        };
        let written = outgoing.send(Frame::of(piece)?.into_parts());
        *is_cut |= written.is_err();
        written
    };
    let launch = planned.launch.as_ref();
    read_disks(
        context,
        &planned.group,
        launch,
        &planned.tracking,
        &mut sink,
    )
    .map_err(driver_error)?;

    // A rotation of the login authority changes the state before it removes the old authority from the guest. So if the
    // state is unchanged, the disks that were read still trust the authority that the point names.
    let present = context.raft.read(|state| login_of(state, &planned.group));
    if present.map(|login| login.trusted) != planned.info.login.map(|login| login.trusted) {
        return Err(io::Error::other(
            "the guest's logins were rotated meanwhile",
        ));
    }
    Ok(())
}

fn read_disks(
    context: &Context,
    group: &DiskGroup,
    launch: Option<&Launch>,
    tracking: &Tracking,
    sink: &mut dyn FnMut(Piece) -> io::Result<()>,
) -> Result<(), GuestError> {
    let tracking = Some(tracking);
    if let Some(launch) = launch {
        return context.driver.read_point(launch, tracking, sink).map(drop);
    }
    for disk in &group.disks {
        let serial = disk.serial.as_ref().map(ToString::to_string);
        let stored = StoredDisk::new(
            Place::Volumes,
            disk.id.to_string(),
            serial,
            disk.size.0 << 20,
        );
        context.driver.read_stored(&stored, tracking, sink)?;
    }
    Ok(())
}
