//! Questions about replicas, migrations and the trash. Each goes to the node that it names, which may be this one.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blixard_agent::trash::Item;
use blixard_api::{MigrationProgress, TrashEntry};
use blixard_core::copies::FoundCopy;
use blixard_core::steps::NodeStep;
use blixard_core::{CopyAge, DiskId, EntryId, NodeId, RunHardware, VmId};
use blixard_hypervisor::Place;

use crate::context::{Activity, Context};
use crate::replica::Receivers;
use crate::wire::{Request, Status};

/// Time in which a node has to list its trash, to delete entries, and to describe a guest.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);
const HARDWARE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time in which a node has to say whether it is handing its VMs over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks nodes about their disks. Clones share their state.
#[derive(Clone)]
pub struct Queries {
    context: Arc<Context>,
    receivers: Receivers,
}

impl Queries {
    pub(crate) fn new(context: Arc<Context>, receivers: Receivers) -> Self {
        Self { context, receivers }
    }

    /// Asks a node what it knows of the replicas of a group. Returns `None` if the node does not answer in time.
    pub async fn status_at(&self, node: NodeId, group: DiskId, limit: Duration) -> Option<Status> {
        if node == self.context.me {
            return Some(self.receivers.status(group).await);
        }
        let request = Request::Status { group };
        self.context.peers.ask(node, &request, limit).await.ok()
    }

    /// Asks a node for the point of its replica of a VM.
    pub async fn copy_age(&self, node: NodeId, vm: VmId, limit: Duration) -> Option<CopyAge> {
        let status = self.status_at(node, DiskId::of_vm(vm), limit).await?;
        let age_ms = status.age_ms;
        let point = status.into_point()?;
        let raft = &self.context.raft;
        Some(raft.read(|state| state.copy_age(vm, &point, age_ms)))
    }

    /// Returns true if a node says that it is handing its VMs with HA over.
    #[doc(hidden)]
    pub async fn is_handing_over(&self, node: NodeId) -> bool {
        let context = &self.context;
        if node == context.me {
            return context.is_handing_over.load(Ordering::Relaxed);
        }
        let answer = context
            .peers
            .ask(node, &Request::Handover {}, HANDOVER_TIMEOUT);
        answer.await.unwrap_or(false)
    }

    /// Asks the new node of a migration for its progress.
    pub async fn move_progress(
        &self,
        vm: VmId,
        node: NodeId,
        limit: Duration,
    ) -> io::Result<MigrationProgress> {
        if node != self.context.me {
            let request = Request::Arrival { vm };
            return self.context.peers.ask(node, &request, limit).await;
        }
        Ok(match self.context.runner.activity(NodeStep::Moves(vm)) {
            Some(Activity::Arriving(progress)) => progress,
            _ => MigrationProgress::default(),
        })
    }

    /// Asks a node for the hardware of a running guest, and for its round trip to each node that it talks to.
    pub async fn hardware_at(
        &self,
        node: NodeId,
        vm: VmId,
    ) -> io::Result<(RunHardware, Vec<(NodeId, Duration)>)> {
        let context = &self.context;
        if node != context.me {
            let request = Request::Hardware { vm };
            let answer = context
                .peers
                .ask_until_reached(node, &request, HARDWARE_TIMEOUT);
            return answer.await;
        }
        let described = context.with_migrator(move |migrator| migrator.describe(&vm.to_string()));
        let (hardware, _) = described.await?;
        Ok((hardware, context.peers.round_trips()))
    }

    /// Lists the trash of a node.
    pub async fn trash_at(&self, node: NodeId) -> io::Result<Vec<TrashEntry>> {
        let context = &self.context;
        if node != context.me {
            return context
                .peers
                .ask(node, &Request::Trash {}, LIST_TIMEOUT)
                .await;
        }
        context.blocking(|context| context.trash.entries()).await
    }

    /// Lists the disks of which a node has an intact copy. The node answers from its folders, not from the replicated
    /// state: a folder that the state no longer lists reaches the trash only later, and not at all on a full disk.
    pub async fn copies_at(&self, node: NodeId) -> io::Result<BTreeSet<DiskId>> {
        let context = &self.context;
        if node != context.me {
            return context
                .peers
                .ask(node, &Request::Copies {}, LIST_TIMEOUT)
                .await;
        }
        context.blocking(own_copies).await
    }

    /// Asks a node to describe all its copies of some disks.
    #[doc(hidden)]
    pub async fn copies_of_disks_at(
        &self,
        node: NodeId,
        disks: Vec<DiskId>,
    ) -> io::Result<Vec<FoundCopy>> {
        let context = &self.context;
        if node != context.me {
            let request = Request::CopiesOf { disks };
            return context.peers.ask(node, &request, LIST_TIMEOUT).await;
        }
        let found = context.blocking(move |context| crate::stamps::copies_of(context, &disks));
        tokio::time::timeout(LIST_TIMEOUT, found).await?
    }

    /// Returns the disks of an entry in a node's trash. The node then keeps those disks for their restore.
    pub async fn choose_at(&self, node: NodeId, entry: EntryId) -> io::Result<Vec<Item>> {
        let context = &self.context;
        if node != context.me {
            let request = Request::ChooseEntry { entry };
            return context.peers.ask(node, &request, LIST_TIMEOUT).await;
        }
        context
            .blocking(move |context| context.trash.choose(entry))
            .await
    }

    /// Has a node delete disks of its trash.
    pub async fn empty_at(&self, node: NodeId, items: Vec<(EntryId, DiskId)>) -> io::Result<()> {
        let context = &self.context;
        if node != context.me {
            let request = Request::EmptyTrash { items };
            return context.peers.ask(node, &request, DELETE_TIMEOUT).await;
        }
        // The node must know of each restore that has been requested.
        context.raft.barrier().await.map_err(io::Error::other)?;
        context
            .blocking(move |context| context.trash.delete(&items))
            .await
    }
}

/// Returns false only for a replica that is known to be incomplete. A replica counts as possibly intact if it cannot be
/// read, as when its pool is unavailable. So does one whose pool has returned with content from before its first stamp.
fn may_be_intact(context: &Context, disk: DiskId) -> bool {
    match (context.files.copy_of(disk), context.files.stamps(disk)) {
        (Ok(None), Ok(found)) => found.has_lost_its_stamp(),
        _ => true,
    }
}

fn own_copies(context: &Context) -> io::Result<BTreeSet<DiskId>> {
    // A folder may move to the trash meanwhile. The trash is read last, so that such a folder is not missed.
    let mut disks = context.trash.originals()?;
    for (place, disk) in context.files.stored_disks() {
        if place == Place::Replicas && may_be_intact(context, disk) {
            disks.insert(disk);
        }
    }
    disks.extend(context.trash.discarded_disks()?);
    Ok(disks)
}
