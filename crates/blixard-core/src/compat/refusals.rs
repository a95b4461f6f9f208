//! The sentences with which releases up to 0.4.0 refuse commands.
//!
//! Below feature level 5, the state stores a refusal as such a sentence, which must be equal on the nodes of all
//! releases. `tests/decisions/refusals.txt` has each sentence.

use crate::job::JobRefusal;
use crate::member::MemberRefusal;
use crate::point::PointRefusal;
use crate::refusal::TopicRefusal;
use crate::volume::VolumeRefusal;
use crate::{Refusal, Rejection};

impl Rejection {
    /// Returns the form that the earlier releases give to this rejection.
    #[doc(hidden)]
    #[must_use]
    pub fn into_released(self) -> Self {
        match self {
            Self::Refused(refusal) => Self::Impossible(released_sentence(&refusal)),
            other => other,
        }
    }
}

/// Only the refusals whose message has changed since need an arm here.
fn released_sentence(refusal: &Refusal) -> String {
    match &*refusal.0 {
        TopicRefusal::Job(JobRefusal::AwaitsFailover { vm }) => {
            format!("VM {vm} waits for a failover: see `blixard vm status {vm}`")
        }
        TopicRefusal::Job(JobRefusal::LimitReached { limit, vm }) => {
            format!("{limit} jobs wait for VM {vm}: see `blixard vm status {vm}`")
        }
        TopicRefusal::Job(JobRefusal::BackupInProgress { vm }) => {
            format!("a backup of VM {vm} is in progress: see `blixard vm status {vm}`")
        }
        TopicRefusal::Member(MemberRefusal::InUse { node, volumes }) => format!(
            "node {node} has the volumes {volumes}: run `blixard cluster drain {node}`, \
                 delete them, or add --force"
        ),
        TopicRefusal::Point(PointRefusal::IsBeingRestored { vm }) => format!(
            "the disk of VM {vm} is being restored: `blixard vm status {vm}` shows when \
                 that ends"
        ),
        TopicRefusal::Volume(VolumeRefusal::InUseByDeletedVm { vm, volume, node }) => format!(
            "VM {vm} has volume {volume} until node {node} has deleted the VM: wait, \
                 start that node, or run `blixard cluster remove {node} --force` if it is \
                 gone for good"
        ),
        _ => refusal.to_string(),
    }
}
