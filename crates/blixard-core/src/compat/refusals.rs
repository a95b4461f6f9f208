//! The sentences with which releases up to 0.4.0 refuse commands.
//!
//! Below feature level 5, the state stores a refusal as such a sentence, which must be equal on the nodes of all
//! releases. `tests/decisions/refusals.txt` has each sentence.

use crate::access::AccessRefusal;
use crate::job::JobRefusal;
use crate::member::MemberRefusal;
use crate::point::PointRefusal;
use crate::refusal::TopicRefusal;
use crate::volume::VolumeRefusal;
use crate::{Client, ClientRole, EndpointId, Refusal, RefusalClass, Rejection, State};

impl Rejection {
    /// Returns the form that the earlier releases give to this rejection.
    #[doc(hidden)]
    #[must_use]
    pub fn into_released(self) -> Self {
        let Self::Refused(refusal) = self else {
            return self;
        };
        let sentence = released_sentence(&refusal);
        match refusal.explain().class {
            RefusalClass::Invalid => Self::Invalid(sentence),
            RefusalClass::NotAllowed => Self::NotAllowed(sentence),
            RefusalClass::OverQuota => Self::OverQuota(sentence),
            RefusalClass::NotFound | RefusalClass::Conflict => Self::Impossible(sentence),
        }
    }
}

impl State {
    /// Returns the client with this key, if its permanent role for the whole cluster is `required` or higher.
    ///
    /// # Errors
    /// [`Rejection::NotAllowed`], with the role that the client has and the one that it needs.
    pub fn client_may(&self, key: EndpointId, required: ClientRole) -> Result<&Client, Rejection> {
        self.client_with_role(key, required)
            .map_err(Rejection::into_released)
    }
}

/// Only the refusals whose message has changed since need an arm here.
fn released_sentence(refusal: &Refusal) -> String {
    match &*refusal.0 {
        TopicRefusal::Access(AccessRefusal::RoleIsTooLow {
            required,
            client,
            role,
            key,
        }) => format!(
            "this needs the role {required}, and client {client} has the role {role}: an admin \
             can give it with `blixard cluster grant {key} --role {required}`"
        ),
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
