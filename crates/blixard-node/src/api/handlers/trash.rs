//! Requests about the trash of all nodes, and deletions that bypass it.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use blixard_api::{
    EmptyTrash, Fault, RestoreFromTrash, RestoredView, TrashEntry, TrashReason, TrashView,
    TrashedDisk,
};
use blixard_core::{
    Change, DiskId, DiskOwner, EntryId, EventKind, FeatureLevel, NodeId, Original, OwningVm,
    ProjectName, Promotion, Replica, Restoration, Stamp, StorageEvent, StorageEventKind,
    TrashChange, VmDefinition, VmName, VolumeName,
};
use futures::StreamExt;

use crate::api::faults::TrashFault;
use crate::api::handlers::failover::manual::ask_for_points;
use crate::api::handlers::volume;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, RequestContext};
use crate::api::messages::response::Json;
use crate::api::services::{definition_command, vm_lookup};
use crate::api::state::Server;

/// Nodes that are asked at once.
const NODES_AT_ONCE: usize = 128;
/// Time for which a restore waits for a node to move the files, and the interval at which it looks.
const RESTORE_WAIT_MAX: Duration = Duration::from_secs(10);
const RESTORE_POLL: Duration = Duration::from_millis(50);
/// Longest name that a fault repeats from a request.
const QUOTED_BYTES_MAX: usize = 80;

pub(crate) async fn list(
    State(server): State<Server>,
    access: Access,
) -> Result<Json<TrashView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    Ok(Json(gather_for(&server, &access, None).await))
}

/// Returns the trash entries that the caller may see. If the request names an entry or disk (`named`), these are the
/// entries of all of the caller's projects. Otherwise, they are those of the projects that the request lists.
pub(super) async fn gather_for(server: &Server, access: &Access, named: Option<&str>) -> TrashView {
    let mut view = gather(server).await;
    view.entries.retain(|entry| {
        entry
            .disks
            .iter()
            .all(|disk| is_visible(access, disk, named.is_some()))
    });
    view
}

fn is_visible(access: &Access, disk: &TrashedDisk, is_named: bool) -> bool {
    match disk.name.as_deref().map(ProjectName::of_name) {
        Some(project) if is_named => access.may_use(project),
        Some(project) => access.lists(project),
        // A disk without a record may be of any project.
        None => access.is_cluster_wide() && (is_named || access.home().is_default()),
    }
}

/// Adds the caller's project to the name of a VM or volume. An id stays as it is.
fn in_home(access: &Access, text: &str) -> String {
    let is_id = text.parse::<EntryId>().is_ok() || text.parse::<DiskId>().is_ok();
    match text.parse::<VmName>() {
        Ok(name) if !is_id => name.in_project(access.home()).to_string(),
        _ => text.to_owned(),
    }
}

async fn gather(server: &Server) -> TrashView {
    let nodes = server
        .inner
        .raft
        .read(|state| Vec::from_iter(state.nodes.keys().copied()));
    let answers = futures::stream::iter(nodes)
        .map(|node| async move { (node, server.inner.storage.queries.trash_at(node).await) })
        .buffered(NODES_AT_ONCE);

    let mut view = TrashView::default();
    for (node, answer) in answers.collect::<Vec<_>>().await {
        match answer {
            Ok(entries) => view.entries.extend(entries),
            Err(_) => view.silent_nodes.push(node),
        }
    }
    view.entries.sort_by_key(|entry| entry.trashed_at);
    view
}

/// Returns the disk of an entry that a user means by a name or id.
fn meant<'a>(entry: &'a TrashEntry, text: &str) -> Option<&'a TrashedDisk> {
    if entry.id.to_string() == text {
        return entry.disks.first();
    }
    entry
        .disks
        .iter()
        .find(|disk| disk.name.as_deref() == Some(text) || disk.id.to_string() == text)
}

fn no_entry(text: &str, view: &TrashView) -> Fault {
    let name = text[..text.floor_char_boundary(QUOTED_BYTES_MAX)].to_owned();
    Fault::from(match view.silent_nodes.first() {
        Some(&silent) => TrashFault::NotFoundOnAnsweringNodes { name, silent },
        None => TrashFault::NotFound { name },
    })
}

pub(crate) async fn empty(
    State(server): State<Server>,
    access: Access,
    Body(context, mut request): Body<EmptyTrash>,
) -> Result<Json<TrashView>, Fault> {
    request.entry = request.entry.map(|text| in_home(&access, &text));
    server.read_barrier(Freshness::default()).await?;
    let mut view = gather_for(&server, &access, request.entry.as_deref()).await;
    if let Some(text) = &request.entry {
        view.entries.retain(|entry| meant(entry, text).is_some());
        if view.entries.is_empty() && server.earlier_answer(context).is_none() {
            return Err(no_entry(text, &view));
        }
    }
    if !request.is_confirmed {
        return Ok(Json(view));
    }

    if server.inner.raft.read(|state| state.level) >= FeatureLevel::FOURTH {
        let change = Change::Trash(TrashChange::Empty(request.entry));
        server.change(context, change).await?;
    }
    delete(&server, &view.entries, |_| true).await?;
    Ok(Json(view))
}

/// Deletes the selected disks of these entries, with one request to each node that holds any.
async fn delete(
    server: &Server,
    entries: &[TrashEntry],
    is_selected: impl Fn(DiskId) -> bool,
) -> Result<(), Fault> {
    let mut by_node: BTreeMap<NodeId, Vec<(EntryId, DiskId)>> = BTreeMap::new();
    for entry in entries {
        for disk in entry.disks.iter().filter(|disk| is_selected(disk.id)) {
            by_node
                .entry(entry.node)
                .or_default()
                .push((entry.id, disk.id));
        }
    }
    let results = futures::stream::iter(by_node)
        .map(|(node, items)| async move {
            (
                node,
                server.inner.storage.queries.empty_at(node, items).await,
            )
        })
        .buffered(NODES_AT_ONCE);
    for (node, result) in results.collect::<Vec<_>>().await {
        result.map_err(|error| TrashFault::NotEmptied {
            node,
            reason: error.to_string(),
        })?;
    }
    Ok(())
}

pub(crate) async fn purge_vm(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<VmName>,
) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    if let Some(answer) = server.earlier_answer(context) {
        return answer.map(|_| Json(()));
    }
    let id = vm_lookup::find(&server, &name).await?.1.id;
    purge(
        &server,
        context,
        DiskId::of_vm(id),
        TrashChange::PurgeVm(id, None),
    )
    .await
}

pub(crate) async fn purge_volume(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<VolumeName>,
) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    if let Some(answer) = server.earlier_answer(context) {
        return answer.map(|_| Json(()));
    }
    let id = volume::find(&server, &name)?.id;
    purge(&server, context, id, TrashChange::PurgeVolume(id)).await
}

async fn purge(
    server: &Server,
    context: RequestContext,
    disk: DiskId,
    change: TrashChange,
) -> Result<Json<()>, Fault> {
    server.change(context, Change::Trash(change)).await?;
    let view = gather(server).await;
    delete(server, &view.entries, |id| id == disk)
        .await
        .map(Json)
}

pub(crate) async fn restore(
    State(server): State<Server>,
    access: Access,
    Body(context, mut request): Body<RestoreFromTrash>,
) -> Result<Json<RestoredView>, Fault> {
    request.entry = in_home(&access, &request.entry);
    server.read_barrier(Freshness::default()).await?;
    if let Some(answer) = server.earlier_answer(context) {
        answer?;
        let earlier = server
            .inner
            .raft
            .read(|state| last_restore(state, &access, &request));
        return earlier.map(Json).ok_or_else(Fault::wrong_answer);
    }
    // A user may undo a deletion before its node has moved the files.
    wait_while(&server, |state| is_on_way_to_trash(state, &request.entry)).await;
    let view = gather_for(&server, &access, Some(&request.entry)).await;
    restore_from(&server, context, &view, &request)
        .await
        .map(Json)
}

/// Returns true if a name or id means a VM that is being deleted, or a disk with a retired replica.
fn is_on_way_to_trash(state: &blixard_core::State, text: &str) -> bool {
    let vm = if let Ok(id) = text.parse()
        && let Some(vm) = state.vms.get(&id)
    {
        Some(vm)
    } else {
        text.parse().ok().and_then(|name| state.vm_named(&name))
    };
    if vm.is_some_and(|vm| vm.desired.deleting) {
        return true;
    }

    let Ok(disk) = text.parse::<DiskId>() else {
        return false;
    };
    let Some(replicas) = state.storage.replicas.get(&disk) else {
        return false;
    };
    replicas
        .values()
        .any(|replica| *replica == Replica::Retired)
}

/// Returns true if the cluster still has the VM or volume of a disk.
fn exists(server: &Server, disk: DiskId) -> bool {
    server.inner.raft.read(|state| state.original_of(disk)) != Original::Deleted
}

/// Restores the entry of `view` that the request names. If the VM or volume still exists and the request has no new
/// name, the entry replaces its disks. Otherwise, the restore creates a VM or volume. An unconfirmed request only gets
/// a description of the restore.
pub(super) async fn restore_from(
    server: &Server,
    context: RequestContext,
    view: &TrashView,
    request: &RestoreFromTrash,
) -> Result<RestoredView, Fault> {
    let raft = &server.inner.raft;

    let (entry, disk) = choose(view, &request.entry, |disk| exists(server, disk))
        .ok_or_else(|| no_entry(&request.entry, view))?;

    let items = server
        .inner
        .storage
        .queries
        .choose_at(entry.node, entry.id)
        .await;
    let items = items.map_err(|error| TrashFault::Unreadable {
        node: entry.node,
        reason: error.to_string(),
    })?;
    let item = items.iter().find(|item| item.disk == disk);
    let item = item.ok_or_else(|| no_entry(&request.entry, view))?;

    let mut restoration = Restoration::new(
        disk,
        Promotion::new(entry.id.into(), entry.node),
        item.content_at,
    );
    let mut silent_node = None;
    let mut notes = Vec::new();
    if exists(server, disk) && request.name.is_none() {
        restoration.volumes = items
            .iter()
            .map(|item| item.disk)
            .filter(|other| *other != disk)
            .collect();
        restoration.from = raft.read(|state| state.node_of_disk(disk));
        silent_node = check_present_node(server, &restoration).await?;

        // If the present disk is out of reach, a replica may be newer than the entry. A user who names the entry by its
        // id skips that check.
        let is_lost = silent_node.is_some() || restoration.from.is_none();
        if is_lost && request.entry != entry.id.to_string() {
            let stamps = Vec::from_iter(entry.disks.iter().filter_map(|disk| disk.stamp.clone()));
            check_replicas(server, &restoration, &stamps).await?;
        }
    } else {
        let mut owner = item.owner.clone().ok_or(TrashFault::DiskWithoutRecord {
            node: entry.node,
            entry: entry.id,
            disk,
        })?;
        if exists(server, disk) {
            raft.read(|state| make_copy(state, &mut owner, entry))?;
            restoration.disk = DiskId::of_vm(definition_command::random_id()?);
        } else if raft.read(|state| state.node_of_disk(disk)).is_some() {
            return Err(TrashFault::StillBeingDeleted(owner.name()).into());
        }
        let name = request.name.as_deref();
        let mut owner = raft.read(|state| new_owner(state, owner, name, entry, disk))?;
        let node = Some(entry.node);
        notes = raft.read(|state| match &mut owner {
            DiskOwner::Vm(vm) => state.leave_out_missing(&mut vm.definition, node),
            DiskOwner::Volume(volume, _) => Vec::from_iter(state.replace_missing_pool(
                volume.name.project(),
                &mut volume.pool,
                node,
            )),
        });
        restoration.owner = Some(owner);
    }

    let disk = restoration.disk;
    let owner = restoration
        .owner
        .clone()
        .or_else(|| raft.read(|state| state.owner_of(disk)));
    let mut answer = RestoredView::new(
        TrashedDisk::new(disk, owner.map(|owner| owner.name()).as_ref()),
        entry.node,
        item.content_at,
    );
    answer.replaces = restoration.owner.is_none();
    answer.silent_node = silent_node;
    answer.notes = notes;
    if request.is_confirmed {
        let change = Change::Trash(TrashChange::Restore(Box::new(restoration)));
        server.change(context, change).await?;
        // If this takes longer, the status of the VM says why.
        wait_while(server, |state| state.storage.promotions.contains_key(&disk)).await;
    }
    Ok(answer)
}

/// Chooses the VM or volume of this name that went to the trash last, and its entry with the newest content.
fn choose<'a>(
    view: &'a TrashView,
    text: &str,
    exists: impl Fn(DiskId) -> bool,
) -> Option<(&'a TrashEntry, DiskId)> {
    let matching = || {
        view.entries
            .iter()
            .filter_map(|entry| Some((entry, meant(entry, text)?.id)))
    };
    let (_, disk) = matching().next_back()?;
    // For a deleted VM or volume, the entry of the disk itself comes first. A replica of a stopped VM can have a later
    // time than the disk, and yet lack snapshots.
    let is_deleted = !exists(disk);
    matching()
        .filter(|(_, own)| *own == disk)
        .max_by_key(|(entry, _)| {
            let own = entry.disks.iter().find(|own| own.id == disk);
            (
                is_deleted && entry.reason == TrashReason::Deleted,
                own.and_then(|own| own.stamp.as_ref()).map(Stamp::order),
                entry.content_at,
            )
        })
}

/// Checks that no guest uses the disks that a restore replaces. Returns their node if it does not answer.
async fn check_present_node(
    server: &Server,
    restoration: &Restoration,
) -> Result<Option<NodeId>, Fault> {
    let Some(node) = restoration.from else {
        return Ok(None);
    };
    if !server.answers_for(node, restoration.disk).await {
        return Ok(Some(node));
    }
    let checked = server
        .inner
        .raft
        .read(|state| match state.disk_group(restoration.disk) {
            Some(group) => state.check_at_rest(&group),
            None => Ok(()),
        });
    checked.map_err(|reason| TrashFault::CannotBeRestored { reason })?;
    Ok(None)
}

/// Checks that the restore of a lost disk does not pass over a newer replica.
async fn check_replicas(
    server: &Server,
    restoration: &Restoration,
    stamps: &[Stamp],
) -> Result<(), Fault> {
    let raft = &server.inner.raft;
    let Some(group) = raft.read(|state| state.group_for_failover(restoration.disk)) else {
        return Ok(());
    };
    let nodes = raft.read(|state| state.replicas_of(&group).into_keys().collect());
    let answers = ask_for_points(server, &group, nodes).await;
    raft.read(|state| state.check_stamped_entry_is_newest(&group, restoration, stamps, &answers))
        .map_err(|reason| TrashFault::CannotBeRestored { reason }.into())
}

/// Prepares `owner` to become a second VM, because the original VM still exists. This is allowed only for a VM's disk
/// that a restore or an update has replaced, and only from feature level 5 on.
fn make_copy(
    state: &blixard_core::State,
    owner: &mut DiskOwner,
    entry: &TrashEntry,
) -> Result<(), Fault> {
    match owner {
        DiskOwner::Vm(vm) if state.has_stamps() && entry.reason == TrashReason::Replaced => {
            vm.forget_other_copies();
            // The copy has old data, so it must not share the requests of the original.
            for card in &mut vm.definition.network_cards {
                card.domains.clear();
            }
            Ok(())
        }
        _ => Err(TrashFault::CannotBeRenamed.into()),
    }
}

/// Returns a deleted VM or volume as the cluster can create it now.
fn new_owner(
    state: &blixard_core::State,
    mut owner: DiskOwner,
    name: Option<&str>,
    entry: &TrashEntry,
    disk: DiskId,
) -> Result<DiskOwner, Fault> {
    let is_taken = match &mut owner {
        DiskOwner::Vm(vm) => {
            if let Some(name) = name {
                let old = &vm.definition.name;
                let new = name.parse::<VmName>().map_err(Fault::bad_request)?;
                let new = new.in_project(&old.project_name());
                old.check_same_project(&new)?;
                vm.definition.name = new;
            }
            adapt(state, vm, entry, disk)?;
            state.vm_named(&vm.definition.name).is_some()
        }
        DiskOwner::Volume(definition, _) => {
            if let Some(name) = name {
                let project = definition.name.project_name();
                let new = name.parse::<VolumeName>().map_err(Fault::bad_request)?;
                definition.name = new.in_project(&project);
                if definition.name.project() != project.as_str() {
                    return Err(TrashFault::OtherProject(project).into());
                }
            }
            state.volume_named(&definition.name).is_ok()
        }
    };
    if is_taken {
        return Err(TrashFault::NameTaken(owner.name()).into());
    }
    Ok(owner)
}

/// Leaves out of a deleted VM what the cluster no longer has, or has given to another VM.
fn adapt(
    state: &blixard_core::State,
    vm: &mut OwningVm,
    entry: &TrashEntry,
    disk: DiskId,
) -> Result<(), Fault> {
    let definition = &mut vm.definition;
    let image = state
        .images
        .get(&vm.image)
        .ok_or_else(|| TrashFault::ImageNotFound {
            image: definition.image.clone(),
            node: entry.node,
            entry: entry.id,
            disk,
        })?;
    definition.image = state
        .name_of_image_in(definition.name.project(), image)
        .clone();
    let project = definition.name.project();
    definition.volumes.retain(|name| {
        state
            .volume_named(name)
            .is_ok_and(|(_, volume)| volume.vm.is_none())
    });
    for drive in &mut definition.hardware.cds {
        drive
            .image
            .take_if(|name| state.image_in(project, name).is_none());
    }
    definition
        .placement
        .node
        .take_if(|node| *node != entry.node);
    definition.backup.take_if(|policy| {
        state.target(&policy.target).is_err()
            || state.check_target_in(project, &policy.target).is_err()
    });
    // Drops the ports and addresses that another VM has now. For example, an updated container still has those of the
    // entry with its old disk.
    for other in state.vms.values() {
        let is_beside = other.placement.is_some_and(|at| at.node == entry.node);
        let theirs = state.definition(other);
        leave_out_addresses(definition, &theirs);
        for taken in &theirs.card().publish {
            definition.card_mut().publish.retain(|port| {
                let shares_host = port.at == taken.at && (is_beside || port.at.is_some());
                !(shares_host && port.port.collides_with(&taken.port))
            });
        }
    }
    // The login secret stays in the trash entry, and must not be copied into the Raft log.
    vm.login = None;
    Ok(())
}

/// Leaves out of a definition the addresses that another VM has in the same LAN.
fn leave_out_addresses(definition: &mut VmDefinition, other: &VmDefinition) {
    for card in &mut definition.network_cards {
        for theirs in &other.network_cards {
            if theirs.network != card.network {
                continue;
            }
            card.mac.take_if(|mac| theirs.mac == Some(*mac));
            let taken = theirs.ip.map(|ip| ip.address);
            if card.ip.take_if(|ip| taken == Some(ip.address)).is_some() {
                card.gateway = None;
            }
        }
    }
}

/// Describes the restore that the first try of a request has made. Its entry is gone by now.
fn last_restore(
    state: &blixard_core::State,
    access: &Access,
    request: &RestoreFromTrash,
) -> Option<RestoredView> {
    let wanted = in_home(access, request.name.as_ref().unwrap_or(&request.entry));
    let events = state.history.events.iter();
    let restores = events.filter_map(|event| match &event.what {
        EventKind::Storage(StorageEvent {
            of,
            node,
            what: StorageEventKind::LeftTrash(at) | StorageEventKind::FailedOver(at),
            ..
        }) if access.may_use(ProjectName::of_name(of.as_str())) => Some((of, (*node)?, *at)),
        _ => None,
    });
    // Takes the latest restore with the wanted name. If none has that name, as when the request names an id, takes the
    // latest restore of all.
    let (name, node, at) = restores.max_by_key(|(of, ..)| of.as_str() == wanted)?;
    let disk = match name.vm() {
        Some(vm) => DiskId::of_vm(state.vm_named(vm)?.id),
        None => state.volume_named(&name.as_str().parse().ok()?).ok()?.0,
    };
    Some(RestoredView::new(
        TrashedDisk::new(disk, Some(name)),
        node,
        at,
    ))
}

/// Waits while `is_due` says that a node still has files to move, for at most `RESTORE_WAIT_MAX`.
async fn wait_while(server: &Server, is_due: impl Fn(&blixard_core::State) -> bool) {
    let moved = async {
        while server.inner.raft.read(&is_due) {
            tokio::time::sleep(RESTORE_POLL).await;
        }
    };
    let _ = tokio::time::timeout(RESTORE_WAIT_MAX, moved).await;
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn with_cards(cards: &Value) -> VmDefinition {
        let definition = json!({"name": "db", "image": "app", "network_cards": cards});
        serde_json::from_value(definition).expect("the definition is valid")
    }

    #[test]
    fn a_restored_vm_leaves_out_only_the_addresses_that_are_taken_in_its_lan() {
        let card = |network: &str, host: u8| {
            json!({
                "network": network,
                "ip": format!("192.0.2.{host}/24"),
                "gateway": "192.0.2.1",
                "mac": format!("02:00:00:00:00:0{host}"),
            })
        };
        let cards = json!([card("office", 2), card("lab", 3), card("shop", 4)]);
        let mut restored = with_cards(&cards);
        let other = with_cards(&json!([card("office", 2), card("lab", 4)]));

        leave_out_addresses(&mut restored, &other);

        let left = json!([{"network": "office"}, card("lab", 3), card("shop", 4)]);
        assert_eq!(restored, with_cards(&left));
    }
}
