//! The recovery of a VM that the cluster does not know, from the disks that `blixard pool add` has found.

use std::cmp::Reverse;

use blixard_api::{
    DiskCopyKind, DiskCopyView, Fault, RecoverVm, RestoreFromTrash, TrashEntry, TrashReason,
    TrashView, TrashedDisk, VmRecoveryView,
};
use blixard_core::{Change, DiskOwner, Stamp, VmName, VolumeName};

use crate::api::faults::{CopiesFault, TrashFault, VmFault};
use crate::api::handlers::trash;
use crate::api::messages::access::Access;
use crate::api::messages::request::RequestContext;
use crate::api::state::Server;

/// Lists the found copies of a VM, and creates the VM from one of them if the request is confirmed.
pub(super) async fn recover(
    server: &Server,
    context: RequestContext,
    access: &Access,
    name: &VmName,
    request: &RecoverVm,
) -> Result<VmRecoveryView, Fault> {
    let mut entries = trash::gather_for(server, access, Some(name.as_str()))
        .await
        .entries;
    entries.retain(|entry| entry.reason == TrashReason::Forgotten);
    entries.retain(|entry| disk_of(entry, name).is_some());
    entries.sort_by_key(|entry| {
        let stamp = disk_of(entry, name).and_then(|disk| disk.stamp.as_ref());
        Reverse((stamp.map(Stamp::order), entry.content_at))
    });
    if entries.is_empty() {
        return Err(VmFault::VmNotFound(name.clone()).into());
    }

    let mut view = VmRecoveryView::new(name.clone());
    view.problem = Some("the cluster does not know it, and has found its disk".to_owned());
    view.copies = entries.iter().map(view_of).collect();
    let position = match &request.from {
        Some(from) => view.copies.iter().position(|copy| copy.id == *from),
        None => Some(0),
    };
    let position = position.ok_or_else(|| CopiesFault::NotFound(name.clone()))?;
    let entry = &entries[position];
    let mut chosen = view.copies[position].clone();
    chosen.detached_volumes = lacking_volumes(server, entry).await?;
    view.chosen = Some(chosen);

    // A dry run is refused for the same reasons as the restore, such as a missing image.
    let own = disk_of(entry, name).expect("the entry was chosen for this disk");
    let unnamed = RequestContext {
        id: None,
        ..context
    };
    restore_disk(server, unnamed, entry, own, false).await?;
    if !request.is_confirmed {
        return Ok(view);
    }

    // A VM comes back only with the volumes that exist. An earlier request may have restored some.
    for volume in entry.disks.iter().filter(|disk| disk.is_volume) {
        let raft = &server.inner.raft;
        if !raft.read(|state| state.storage.volumes.contains_key(&volume.id)) {
            restore_disk(server, unnamed, entry, volume, true).await?;
        }
    }
    // One request id can name only one command. This command gets the id, and all others use `unnamed`.
    restore_disk(server, context, entry, own, true).await?;
    if !request.stays_off {
        let start = Change::StartVm(own.id.owning_vm());
        server.change(unnamed, start).await?;
    }
    Ok(view)
}

fn disk_of<'a>(entry: &'a TrashEntry, name: &VmName) -> Option<&'a TrashedDisk> {
    let mut disks = entry.disks.iter();
    disks.find(|disk| !disk.is_volume && disk.name.as_deref() == Some(name.as_str()))
}

fn view_of(entry: &TrashEntry) -> DiskCopyView {
    let id = format!("trash:{}:{}", entry.node, entry.id);
    let mut view = DiskCopyView::new(id, DiskCopyKind::Trash);
    view.node = Some(entry.node);
    view.at = Some(entry.content_at);
    view.continues_on = Some(entry.node);
    view
}

/// Returns the volumes of an entry's VM that neither the entry nor the cluster has for it.
async fn lacking_volumes(server: &Server, entry: &TrashEntry) -> Result<Vec<VolumeName>, Fault> {
    let items = server.inner.storage.queries.choose_at(entry.node, entry.id);
    let items = items.await.map_err(|error| TrashFault::Unreadable {
        node: entry.node,
        reason: error.to_string(),
    })?;

    let mut listed = Vec::new();
    let mut found = Vec::new();
    for item in items {
        match item.owner {
            Some(DiskOwner::Vm(vm)) => listed = vm.definition.volumes,
            Some(DiskOwner::Volume(definition, _)) => found.push(definition.name),
            None => {}
        }
    }
    server.inner.raft.read(|state| {
        listed.retain(|name| {
            let known = state.volume_named(name);
            !found.contains(name) && !known.is_ok_and(|(_, volume)| volume.vm.is_none())
        });
    });
    Ok(listed)
}

async fn restore_disk(
    server: &Server,
    context: RequestContext,
    entry: &TrashEntry,
    disk: &TrashedDisk,
    is_confirmed: bool,
) -> Result<(), Fault> {
    let mut only_entry = TrashView::default();
    only_entry.entries.push(entry.clone());
    let mut request = RestoreFromTrash::default();
    request.entry = disk.id.to_string();
    request.is_confirmed = is_confirmed;
    let restored = trash::restore_from(server, context, &only_entry, &request);
    restored.await.map(drop)
}
