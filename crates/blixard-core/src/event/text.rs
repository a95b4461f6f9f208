//! Text of each event, as a sentence.

use std::fmt;

use super::record::{EventKind, VmRequest};
use crate::disk::{StorageEvent, StorageEventKind};
use crate::lease::{AvailabilityEvent, AvailabilityEventKind};
use crate::limits::listed;
use crate::migration::{MigrationEvent, MigrationEventKind};
use crate::vm::VmName;
use crate::{Text, cluster, text};

impl EventKind {
    /// Returns the sentence that describes the event.
    #[doc(hidden)]
    pub fn text(&self) -> Text {
        match self {
            Self::Founded { node } => text!("{node} founded the cluster", node),
            Self::NodeJoined { node } => text!("{node} joined the cluster", node),
            Self::NodeRemoved { node, force: false } => {
                text!("{node} left, or was removed", node)
            }
            Self::NodeRemoved { node, force: true } => {
                text!("{node} was removed by force", node)
            }
            Self::NodeStarted { node } => text!("{node} started and has caught up", node),
            Self::NodeLost { node } => text!("{node} does not answer the leader", node),
            Self::NodeBack { node } => text!("{node} answers the leader again", node),
            Self::LeaderChanged { node, term } => {
                let term = cluster::elections(*term);
                text!("{node} leads since term {term}", node)
            }
            Self::VotersChanged { voters } => {
                let verb = if voters.len() == 1 { "votes" } else { "vote" };
                let voters = Text::of_nodes(voters.iter().copied(), ", ");
                text!("{voters} {verb}", voters)
            }
            Self::SettingsChanged { settings } => {
                let voters = settings.voters;
                let copies = settings.copies;
                text!("voters: {voters}, copies of each image: {copies}")
            }
            Self::TokenMade { token } => text!("join token {token} was made"),
            Self::TokenRevoked { token } => text!("join token {token} was revoked"),
            Self::ClientGranted { name, role } => text!("client {name} has the role {role}"),
            Self::ClientRevoked { name } => {
                text!("client {name} may not use the cluster any more")
            }
            Self::ImageAdded { image, node } => text!("image {image} was added on {node}", node),
            Self::ImageWanted { image, node } => text!("{node} is to fetch image {image}", node),
            Self::ImageFetched { image, node } => text!("{node} has all of image {image}", node),
            Self::ImageDropped { image, node } => {
                text!("{node} no longer has image {image}", node)
            }
            Self::ImageRemoved { image } => text!("image {image} is gone from the catalog"),
            Self::VmCreated { vm } => text!("VM {vm} was created"),
            Self::VmOrdered { vm, order } => {
                let order = match order {
                    VmRequest::Start => "start",
                    VmRequest::Stop => "stop",
                    VmRequest::Restart => "restart",
                    VmRequest::Delete => "be deleted",
                };
                text!("VM {vm} was asked to {order}")
            }
            Self::VmPlaced { vm, node } => text!("VM {vm} was placed on {node}", node),
            Self::VmStarted {
                vm,
                node,
                restarts: 0,
            } => text!("VM {vm} runs on {node}", node),
            Self::VmStarted { vm, node, restarts } => {
                text!(
                    "VM {vm} runs again on {node}: restart {restarts} of this run",
                    node
                )
            }
            Self::VmStopped { vm, node, reason } if reason.is_empty() => {
                text!("VM {vm} is off on {node}", node)
            }
            Self::VmStopped { vm, node, reason } => {
                text!("VM {vm} has stopped on {node}: {reason}", node)
            }
            // Notifications store this sentence and that of `VmLost` in the state, so neither can change.
            Self::VmFailed {
                vm,
                node,
                reason,
                retrying,
            } => {
                let next = if *retrying {
                    " (it will be tried again)"
                } else {
                    ""
                };
                text!("vm {vm} has failed on {node}: {reason}{next}", node)
            }
            Self::VmAdopted { vm, node } => {
                text!("VM {vm} kept running while {node} was restarted", node)
            }
            Self::VmLost { vm, node } => text!("vm {vm} lost its disk with {node}", node),
            Self::VmDeleted { vm } => text!("VM {vm} and its files are gone"),
            Self::ImageFailing {
                image,
                node,
                reason,
                retrying,
            } => {
                let next = if *retrying {
                    " (it is tried again)"
                } else {
                    " (it is not tried again by itself)"
                };
                text!("{node} could not fetch image {image}: {reason}{next}", node)
            }
            Self::Recovered { node, lost } => {
                // The lost nodes are no members any more, so they have no names.
                let lost = listed(lost.iter());
                text!(
                    "the cluster had lost its majority, and went on with {node} and without {lost}",
                    node
                )
            }
            Self::PathChanged {
                node,
                to,
                is_direct,
            } => {
                let both = Text::of_nodes([*node, *to], " and ");
                let path = if *is_direct {
                    "directly"
                } else {
                    "through a relay or other hosts only"
                };
                text!("{both} reach each other {path}", both)
            }
            Self::LevelRaised { level } => {
                let release = level.first_release();
                text!("the feature level rose to {level}: hosts need Blixard {release} or newer")
            }
            Self::VmChanged { vm, properties } => text!("VM {vm} was changed: {properties}"),
            Self::VmRenamed { vm, from } => text!("VM {from} was renamed to {vm}"),
            Self::RecipientAdded { name } => text!("recipient {name} gets notifications"),
            Self::RecipientRemoved { name } => {
                text!("recipient {name} no longer gets notifications")
            }
            Self::LoginsRotated => text!("the secret for logins to guests was replaced"),
            Self::Storage(event) => storage_text(event),
            Self::Availability(event) => availability_text(event),
            Self::Move(event) => migration_text(event),
            Self::TargetAdded { name } => text!("target {name} takes backups"),
            Self::TargetRemoved { name } => text!("target {name} no longer takes backups"),
            Self::JobEnded {
                vm,
                task,
                failure: None,
                ..
            } => text!("VM {vm}: the {task} is complete"),
            Self::JobEnded {
                vm,
                task,
                failure: Some(reason),
                ..
            } => {
                text!("VM {vm}: the {task} has failed: {reason}")
            }
            Self::BackupsPruned {
                vm,
                target,
                deleted,
                failure,
                ..
            } => {
                let noun = if *deleted == 1 { "backup" } else { "backups" };
                let pruned =
                    format!("VM {vm}: its retention has deleted {deleted} {noun} on {target}");
                match failure {
                    Some(reason) => text!("{pruned}, and has failed: {reason}"),
                    None => pruned.into(),
                }
            }
            Self::ImageAhead {
                image,
                node,
                reason,
            } => {
                text!(
                    "{node} is to fetch image {image} ahead of need: {reason}",
                    node
                )
            }
        }
    }
}

fn storage_text(event: &StorageEvent) -> Text {
    let of = &event.of;
    // Only the events of a volume as a whole have no node, and their sentences mention none.
    let node = Text::of_nodes(event.node, "");
    match event.what {
        StorageEventKind::VolumeCreated => text!("{of} was created"),
        StorageEventKind::VolumeChanged => text!("{of} was changed"),
        StorageEventKind::VolumeDeleted => text!("{of} was deleted"),
        StorageEventKind::VolumeMoved => text!("{of} has moved to {node}", node),
        StorageEventKind::ReplicaWhole => text!("{node} has an in-sync replica of {of}", node),
        StorageEventKind::ReplicaBehind => {
            text!("the replica of {of} on {node} has fallen behind", node)
        }
        StorageEventKind::ReplicaCaughtUp => {
            text!("the replica of {of} on {node} has caught up", node)
        }
        StorageEventKind::LeftTrash(at) => {
            let time = at.time_of_day();
            text!(
                "{of} is back from the trash of {node}, with its content of {time}",
                node
            )
        }
        StorageEventKind::PoolFailed => {
            text!("the pool of {of} on {node} is unavailable", node)
        }
        StorageEventKind::PoolReturned => {
            text!("the pool of {of} on {node} works again", node)
        }
        StorageEventKind::FailedOver(at) => {
            let time = at.time_of_day();
            text!("{of} continues on {node}, from its point of {time}", node)
        }
    }
}

fn availability_text(event: &AvailabilityEvent) -> Text {
    use AvailabilityEventKind::*;

    let node = event.node;
    let vm = event.vm.as_ref().map_or("", VmName::as_str);
    match &event.what {
        Fenced => text!("{node} is fenced: its lease has ended", node),
        Unfenced => text!("{node} has its lease again", node),
        Protected => text!("HA of VM {vm} is active on {node}", node),
        Unprotected => text!("HA of VM {vm} is no longer active"),
        Restarted {
            from,
            point_at: None,
        } => {
            text!(
                "VM {vm} restarts on {node}, after the loss of {from}",
                node,
                from
            )
        }
        Restarted {
            from,
            point_at: Some(at),
        } => {
            let time = at.time_of_day();
            text!(
                "VM {vm} restarts on {node} from its point of {time}, after the loss of {from}",
                node,
                from
            )
        }
        LeftPool { from, point_at } => {
            let point = match point_at {
                Some(at) => format!(" from its point of {}", at.time_of_day()),
                None => String::new(),
            };
            text!(
                "VM {vm} restarts on {node}{point}, after the failure of its pool on {from}",
                node,
                from
            )
        }
        RestartedInSync {
            from,
            is_fenced: true,
        } => text!(
            "VM {vm} restarts on {node} with every flushed write, after the loss of {from}",
            node,
            from
        ),
        RestartedInSync { from, .. } => text!(
            "VM {vm} restarts on {node} with every flushed write, after the failure of its pool on {from}",
            node,
            from
        ),
        EnteredSync => text!("VM {vm} is in sync: its flushes wait for {node}", node),
        LeftSync(reason) => text!(
            "VM {vm} is degraded, and goes on without {node}: {reason}",
            node
        ),
        Stranded(reason) => text!("VM {vm} cannot fail over from {node}: {reason}", node),
        Salvaged(name) => text!(
            "snapshot {name} of VM {vm} has its last writes on {node}",
            node
        ),
        NotSalvaged(reason) => {
            text!(
                "{node} has made no snapshot of the last writes of VM {vm}: {reason}",
                node
            )
        }
    }
}

fn migration_text(event: &MigrationEvent) -> Text {
    let node = event.node;
    let vm = event.vm.as_ref().map_or("", VmName::as_str);
    match &event.what {
        MigrationEventKind::Began(to, true) => {
            text!("VM {vm} migrates live from {node} to {to}", node, to)
        }
        MigrationEventKind::Began(to, false) => {
            text!("VM {vm} migrates from {node} to {to}", node, to)
        }
        MigrationEventKind::Moved(from, pause_ms) => {
            let pause = match pause_ms {
                Some(ms) => format!(", with a pause of {ms} ms"),
                None => String::new(),
            };
            text!("VM {vm} has moved from {from} to {node}{pause}", from, node)
        }
        MigrationEventKind::Cancelled(reason) => {
            text!("VM {vm} stays on {node}: {reason}", node)
        }
        MigrationEventKind::Suspending => text!("VM {vm} is to be suspended"),
        MigrationEventKind::NotSuspended(reason) => {
            text!("VM {vm} could not be suspended: {reason}")
        }
        MigrationEventKind::Cordoned => text!("{node} gets no more VMs", node),
        MigrationEventKind::Draining => text!("{node} is being drained", node),
        MigrationEventKind::Uncordoned => text!("{node} gets VMs again", node),
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text().fmt(f)
    }
}

impl fmt::Display for StorageEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        storage_text(self).fmt(f)
    }
}

impl fmt::Display for AvailabilityEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        availability_text(self).fmt(f)
    }
}

impl fmt::Display for MigrationEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        migration_text(self).fmt(f)
    }
}
