//! The sentences with which releases up to 0.4.0 refuse commands.
//!
//! Below feature level 5, the state stores a refusal as such a sentence, which must be equal on the nodes of all
//! releases. `tests/decisions/refusals.txt` has each sentence.

use crate::access::AccessRefusal;
use crate::backup::BackupRefusal;
use crate::cluster::ClusterRefusal;
use crate::copies::CopiesRefusal;
use crate::definition::DefinitionRefusal;
use crate::failover::FailoverRefusal;
use crate::image::ImageRefusal;
use crate::job::JobRefusal;
use crate::member::MemberRefusal;
use crate::network::NetworkRefusal;
use crate::point::PointRefusal;
use crate::refusal::TopicRefusal;
use crate::replica::ReplicaRefusal;
use crate::vm::VmRefusal;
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

/// Only the refusals whose message has changed since need an arm in the function of their topic.
fn released_sentence(refusal: &Refusal) -> String {
    let changed = match &*refusal.0 {
        TopicRefusal::Access(refusal) => access_sentence(refusal),
        TopicRefusal::Backup(refusal) => backup_sentence(refusal),
        TopicRefusal::Cluster(refusal) => cluster_sentence(refusal),
        TopicRefusal::Copies(refusal) => copies_sentence(refusal),
        TopicRefusal::Definition(refusal) => definition_sentence(refusal),
        TopicRefusal::Failover(refusal) => failover_sentence(refusal),
        TopicRefusal::Image(refusal) => image_sentence(refusal),
        TopicRefusal::Job(refusal) => job_sentence(refusal),
        TopicRefusal::Member(refusal) => member_sentence(refusal),
        TopicRefusal::Network(refusal) => network_sentence(refusal),
        TopicRefusal::Point(refusal) => point_sentence(refusal),
        TopicRefusal::Replica(refusal) => replica_sentence(refusal),
        TopicRefusal::Vm(refusal) => vm_sentence(refusal),
        TopicRefusal::Volume(refusal) => volume_sentence(refusal),
        _ => None,
    };
    changed.unwrap_or_else(|| refusal.to_string())
}

fn access_sentence(refusal: &AccessRefusal) -> Option<String> {
    let AccessRefusal::RoleIsTooLow {
        required,
        client,
        role,
        key,
    } = refusal
    else {
        return None;
    };
    Some(format!(
        "this needs the role {required}, and client {client} has the role {role}: an admin \
         can give it with `blixard cluster grant {key} --role {required}`"
    ))
}

fn backup_sentence(refusal: &BackupRefusal) -> Option<String> {
    let BackupRefusal::VolumeIsElsewhere { volume, vm } = refusal else {
        return None;
    };
    Some(format!(
        "volume {volume} is not on the node of VM {vm} yet: see `blixard volume show \
         {volume}`"
    ))
}

fn cluster_sentence(refusal: &ClusterRefusal) -> Option<String> {
    Some(match refusal {
        ClusterRefusal::NodeIdIsZero => {
            "a node's id must not be 0: choose --id 1 or higher".to_owned()
        }
        ClusterRefusal::TokenHasNoUses => "a token for 0 nodes lets nobody in".to_owned(),
        _ => return None,
    })
}

fn copies_sentence(refusal: &CopiesRefusal) -> Option<String> {
    Some(match refusal {
        CopiesRefusal::DiskIsElsewhere { disk, node } => {
            format!("disk {disk} is not at hand on node {node}")
        }
        CopiesRefusal::OriginalIsUnread { node, group } => format!(
            "node {node} has a copy of {group}, whose own node has yet to check the disk: try \
             again in a moment, or add --force"
        ),
        _ => return None,
    })
}

fn definition_sentence(refusal: &DefinitionRefusal) -> Option<String> {
    Some(match refusal {
        DefinitionRefusal::PortIsNotPublished { vm, port } => {
            format!("vm {vm} does not publish port {port} of its host")
        }
        DefinitionRefusal::VcpusOutOfRange { vcpus, max } => {
            format!("{vcpus} vcpus are not possible: choose 1 to {max}")
        }
        DefinitionRefusal::NeedsPrivateNetwork => {
            "rules, and ports on other nodes, need the private network: add --net private"
                .to_owned()
        }
        DefinitionRefusal::VmIdTaken { id } => format!("a vm with the id {id} exists already"),
        DefinitionRefusal::DiskCannotShrinkInMib { vm, mib } => {
            format!("the disk of vm {vm} has {mib} MiB, and cannot shrink")
        }
        DefinitionRefusal::WasStarted { vm } => {
            format!("vm {vm} has been started: its CD and its login cannot change")
        }
        _ => return None,
    })
}

fn failover_sentence(refusal: &FailoverRefusal) -> Option<String> {
    Some(match refusal {
        FailoverRefusal::GroupHasLease { group } => {
            format!("{group} is protected, and its node still has a lease: wait")
        }
        FailoverRefusal::VmHasLease { vm } => {
            format!("VM {vm} is protected, and its node still has a lease: wait")
        }
        FailoverRefusal::NodeChanged { group } => format!("{group} has changed its node meanwhile"),
        _ => return None,
    })
}

fn image_sentence(refusal: &ImageRefusal) -> Option<String> {
    let ImageRefusal::NoHolder { image } = refusal else {
        return None;
    };
    Some(format!("no node holds image {image}"))
}

fn job_sentence(refusal: &JobRefusal) -> Option<String> {
    Some(match refusal {
        JobRefusal::AwaitsFailover { vm } => {
            format!("VM {vm} waits for a failover: see `blixard vm status {vm}`")
        }
        JobRefusal::LimitReached { limit, vm } => {
            format!("{limit} jobs wait for VM {vm}: see `blixard vm status {vm}`")
        }
        JobRefusal::BackupInProgress { vm } => {
            format!("a backup of VM {vm} is in progress: see `blixard vm status {vm}`")
        }
        JobRefusal::IdTaken { vm, id } => {
            format!("VM {vm} has a job or snapshot with the id {id} already")
        }
        _ => return None,
    })
}

fn member_sentence(refusal: &MemberRefusal) -> Option<String> {
    Some(match refusal {
        MemberRefusal::InUse { node, volumes } => format!(
            "node {node} has the volumes {volumes}: run `blixard cluster drain {node}`, delete \
             them, or add --force"
        ),
        MemberRefusal::LabelIsConfigured { key, node } => format!(
            "the label {key} is in the configuration of node {node}: remove it there, and restart \
             the node"
        ),
        MemberRefusal::SurvivorIsLost { node } => {
            format!("node {node} goes on, and cannot be lost")
        }
        _ => return None,
    })
}

fn network_sentence(refusal: &NetworkRefusal) -> Option<String> {
    let NetworkRefusal::PortTaken { port, taken, other } = refusal else {
        return None;
    };
    Some(format!(
        "the published port {port} may meet {taken} of {other} on one host: choose another \
         port, or name different nodes for both"
    ))
}

fn point_sentence(refusal: &PointRefusal) -> Option<String> {
    let PointRefusal::IsBeingRestored { vm } = refusal;
    Some(format!(
        "the disk of VM {vm} is being restored: `blixard vm status {vm}` shows when that ends"
    ))
}

fn replica_sentence(refusal: &ReplicaRefusal) -> Option<String> {
    Some(match refusal {
        ReplicaRefusal::NodeChanged { group } => format!("{group} has changed its node"),
        ReplicaRefusal::TooFewWouldRemain { group } => {
            format!("too few whole replicas of {group} would remain")
        }
        ReplicaRefusal::NoWholeReplica { node, group } => {
            format!("node {node} has no whole replica of {group}")
        }
        _ => return None,
    })
}

fn vm_sentence(refusal: &VmRefusal) -> Option<String> {
    Some(match refusal {
        VmRefusal::NodeChanged { vm } => format!("VM {vm} has changed its node meanwhile"),
        VmRefusal::NotBeingDeleted { vm } => format!("vm {vm} is not being deleted"),
        _ => return None,
    })
}

fn volume_sentence(refusal: &VolumeRefusal) -> Option<String> {
    Some(match refusal {
        VolumeRefusal::InUseByDeletedVm { vm, volume, node } => format!(
            "VM {vm} has volume {volume} until node {node} has deleted the VM: wait, start that \
             node, or run `blixard cluster remove {node} --force` if it is gone for good"
        ),
        VolumeRefusal::NodeChanged { volume } => {
            format!("volume {volume} has changed its node meanwhile")
        }
        _ => return None,
    })
}
