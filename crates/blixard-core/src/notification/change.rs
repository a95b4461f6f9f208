//! Commands about notifications, and the notifications that follow from other commands.

use super::record::{Notification, Notifications, Recipient, RecipientName, Topic, awaits};
use super::refusal::NotificationRefusal;
use crate::AvailabilityEventKind::{LeftPool, Restarted, RestartedInSync, Stranded};
use crate::StorageEventKind::{PoolFailed, PoolReturned, ReplicaBehind, ReplicaCaughtUp};
use crate::disk::StorageEvent;
use crate::lease::AvailabilityEvent;
use crate::limits::{
    NOTIFICATIONS_MAX, RECIPIENT_URL_BYTES_MAX, RECIPIENTS_MAX, at_most, check_limit,
};
use crate::vm::VmName;
use crate::{Answer, EventKind, NodeId, Outcome, Rejection, State, UnixMs};

/// Topic of a notification, whether its problem has ended, and its node and vm.
type Subject = (Topic, bool, Option<NodeId>, Option<VmName>);

impl Notifications {
    /// Queues a notification if a recipient wants it.
    pub(crate) fn add(&mut self, at: UnixMs, (topic, resolved, node, vm): Subject, text: String) {
        if !self.is_wanted(topic) {
            return;
        }
        while self.queue.len() >= NOTIFICATIONS_MAX {
            self.queue.pop_front();
        }
        self.count = self.count.saturating_add(1);
        self.queue.push_back(Notification {
            number: self.count,
            at,
            topic,
            resolved,
            node,
            vm,
            text,
        });
    }

    fn remove_delivered(&mut self) {
        self.queue.retain(|notification| {
            self.recipients
                .values()
                .any(|known| awaits(known, notification))
        });
    }
}

pub(crate) fn add_recipient(
    state: &mut State,
    name: &RecipientName,
    recipient: &Recipient,
) -> Outcome {
    let notifications = &mut state.notifications;
    at_most(
        "bytes in a URL",
        recipient.url.len(),
        RECIPIENT_URL_BYTES_MAX,
    )?;
    if recipient.topics.is_empty() {
        return Err(NotificationRefusal::NoTopic.into());
    }
    if notifications.recipients.contains_key(name) {
        return Err(Rejection::RecipientNameTaken(name.clone()));
    }
    check_limit(
        notifications.recipients.len(),
        RECIPIENTS_MAX,
        "recipients of notifications",
    )?;
    notifications
        .recipients
        .insert(name.clone(), (recipient.clone(), notifications.count));
    Ok(Answer::Done)
}

pub(crate) fn remove_recipient(state: &mut State, name: &RecipientName) -> Outcome {
    state
        .notifications
        .recipients
        .remove(name)
        .ok_or_else(|| Rejection::UnknownRecipient(name.clone()))?;
    state.notifications.remove_delivered();
    Ok(Answer::Done)
}

pub(crate) fn report_delivery(state: &mut State, name: &RecipientName, number: u64) -> Outcome {
    let Notifications {
        recipients, count, ..
    } = &mut state.notifications;
    let (_, delivered) = recipients
        .get_mut(name)
        .ok_or_else(|| Rejection::UnknownRecipient(name.clone()))?;
    *delivered = number.min(*count).max(*delivered);
    state.notifications.remove_delivered();
    Ok(Answer::Done)
}

pub(crate) fn report_disk(
    state: &mut State,
    node: NodeId,
    is_full: bool,
    free_mib: u64,
    at: UnixMs,
) -> Outcome {
    let full_disks = &mut state.notifications.full_disks;
    if if is_full {
        full_disks.insert(node)
    } else {
        full_disks.remove(&node)
    } {
        let condition = if is_full {
            "is nearly full"
        } else {
            "has space again"
        };
        let text = format!("the disk of node {node} {condition}: {free_mib} MiB are free");
        state
            .notifications
            .add(at, (Topic::DiskFull, !is_full, Some(node), None), text);
    }
    Ok(Answer::Done)
}

/// Queues the notifications about the events of an applied command, and about a change of the quorum.
pub(crate) fn notify(state: &mut State, events: &[EventKind], at: UnixMs) {
    state
        .notifications
        .full_disks
        .retain(|node| state.nodes.contains_key(node));
    for event in events {
        let subject = match event {
            EventKind::NodeLost { node } => (Topic::NodeLost, false, Some(*node), None),
            EventKind::NodeBack { node } => (Topic::NodeLost, true, Some(*node), None),
            EventKind::VmFailed {
                vm,
                node,
                retrying: false,
                ..
            }
            | EventKind::VmLost { vm, node } => {
                (Topic::VmFailed, false, Some(*node), Some(vm.clone()))
            }
            // Storage events use the topic `VmFailed`, because clients of release 0.2.0 cannot decode a new topic.
            EventKind::Storage(StorageEvent {
                of,
                node,
                what: what @ (ReplicaBehind | ReplicaCaughtUp | PoolFailed | PoolReturned),
            }) => (
                Topic::VmFailed,
                matches!(what, ReplicaCaughtUp | PoolReturned),
                *node,
                of.vm().cloned(),
            ),
            EventKind::Availability(AvailabilityEvent {
                node,
                vm,
                what: Restarted { .. } | RestartedInSync { .. } | LeftPool { .. } | Stranded(_),
            }) => (Topic::VmFailed, false, Some(*node), vm.clone()),
            _ => continue,
        };
        state.notifications.add(at, subject, event.to_string());
    }
    if !state.notifications.is_wanted(Topic::QuorumThin) {
        state.notifications.is_quorum_thin = false;
        return;
    }
    let voters = state
        .history
        .voters
        .iter()
        .filter(|voter| state.nodes.contains_key(voter));
    let all = voters.clone().count();
    let answering = voters
        .filter(|voter| !state.history.lost.contains(voter))
        .count();
    // The quorum is thin if a voter is lost, and the others are at most a bare majority.
    let is_thin = answering < all && answering <= all / 2 + 1;
    if std::mem::replace(&mut state.notifications.is_quorum_thin, is_thin) != is_thin {
        let next = if is_thin {
            ": the cluster stops if one more fails"
        } else {
            ""
        };
        let text = format!("{answering} of {all} voters answer{next}");
        state
            .notifications
            .add(at, (Topic::QuorumThin, !is_thin, None, None), text);
    }
}
