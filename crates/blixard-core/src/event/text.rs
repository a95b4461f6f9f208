//! Text of each event, as a sentence.

use std::fmt;

use super::record::{EventKind, VmRequest};
use crate::limits::listed;
use crate::{NodeId, cluster};

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Founded { node } => write!(f, "node {node} founded the cluster"),
            Self::NodeJoined { node } => write!(f, "node {node} was let in"),
            Self::NodeRemoved { node, force: false } => {
                write!(f, "node {node} left, or was removed")
            }
            Self::NodeRemoved { node, force: true } => {
                write!(f, "node {node} was removed by force")
            }
            Self::NodeStarted { node } => write!(f, "node {node} started and has caught up"),
            Self::NodeLost { node } => write!(f, "node {node} does not answer the leader"),
            Self::NodeBack { node } => write!(f, "node {node} answers the leader again"),
            Self::LeaderChanged { node, term } => {
                write!(
                    f,
                    "node {node} leads since term {}",
                    cluster::elections(*term)
                )
            }
            Self::VotersChanged { voters } => {
                let nodes: Vec<String> = voters.iter().map(NodeId::to_string).collect();
                let (noun, verb) = if voters.len() == 1 {
                    ("node", "votes")
                } else {
                    ("nodes", "vote")
                };
                write!(f, "{noun} {} {verb}", nodes.join(", "))
            }
            Self::SettingsChanged { settings } => {
                write!(
                    f,
                    "voters: {}, copies of each image: {}",
                    settings.voters, settings.copies
                )
            }
            Self::TokenMade { token } => write!(f, "join token {token} was made"),
            Self::TokenRevoked { token } => write!(f, "join token {token} was revoked"),
            Self::ClientGranted { name, role } => write!(f, "client {name} has the role {role}"),
            Self::ClientRevoked { name } => {
                write!(f, "client {name} may not use the cluster any more")
            }
            Self::ImageAdded { image, node } => write!(f, "image {image} was added on node {node}"),
            Self::ImageWanted { image, node } => write!(f, "node {node} is to fetch image {image}"),
            Self::ImageFetched { image, node } => write!(f, "node {node} has all of image {image}"),
            Self::ImageDropped { image, node } => {
                write!(f, "node {node} has image {image} no more")
            }
            Self::ImageRemoved { image } => write!(f, "image {image} is gone from the catalog"),
            Self::VmCreated { vm } => write!(f, "vm {vm} was created"),
            Self::VmOrdered { vm, order } => {
                let order = match order {
                    VmRequest::Start => "start",
                    VmRequest::Stop => "stop",
                    VmRequest::Restart => "restart",
                    VmRequest::Delete => "be deleted",
                };
                write!(f, "vm {vm} is to {order}")
            }
            Self::VmPlaced { vm, node } => write!(f, "vm {vm} was given to node {node}"),
            Self::VmStarted {
                vm,
                node,
                restarts: 0,
            } => write!(f, "vm {vm} runs on node {node}"),
            Self::VmStarted { vm, node, restarts } => {
                write!(
                    f,
                    "vm {vm} runs again on node {node}: restart {restarts} of this run"
                )
            }
            Self::VmStopped { vm, node, reason } if reason.is_empty() => {
                write!(f, "vm {vm} is off on node {node}")
            }
            Self::VmStopped { vm, node, reason } => {
                write!(f, "vm {vm} has stopped on node {node}: {reason}")
            }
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
                write!(f, "vm {vm} has failed on node {node}: {reason}{next}")
            }
            Self::VmAdopted { vm, node } => {
                write!(f, "vm {vm} ran on while node {node} was restarted")
            }
            Self::VmLost { vm, node } => write!(f, "vm {vm} lost its disk with node {node}"),
            Self::VmDeleted { vm } => write!(f, "vm {vm} and its files are gone"),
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
                write!(
                    f,
                    "node {node} could not fetch image {image}: {reason}{next}"
                )
            }
            Self::Recovered { node, lost } => {
                write!(
                    f,
                    "the cluster had lost its majority, and went on with node {node} and without {}",
                    listed(lost.iter())
                )
            }
            Self::PathChanged {
                node,
                to,
                is_direct: true,
            } => {
                write!(f, "nodes {node} and {to} reach each other directly")
            }
            Self::PathChanged {
                node,
                to,
                is_direct: false,
            } => {
                write!(
                    f,
                    "nodes {node} and {to} reach each other through a relay or other nodes alone"
                )
            }
            Self::LevelRaised { level } => {
                write!(
                    f,
                    "the feature level rose to {level}: nodes need Blixard {} or newer",
                    level.first_release()
                )
            }
            Self::VmChanged { vm, properties } => write!(f, "vm {vm} was changed: {properties}"),
            Self::VmRenamed { vm, from } => write!(f, "vm {from} was renamed to {vm}"),
            Self::RecipientAdded { name } => write!(f, "recipient {name} gets notifications"),
            Self::RecipientRemoved { name } => {
                write!(f, "recipient {name} no longer gets notifications")
            }
            Self::LoginsRotated => write!(f, "the secret for logins to guests was replaced"),
            Self::Storage(event) => event.fmt(f),
            Self::Availability(event) => event.fmt(f),
            Self::Move(event) => event.fmt(f),
            Self::TargetAdded { name } => write!(f, "target {name} takes backups"),
            Self::TargetRemoved { name } => write!(f, "target {name} no longer takes backups"),
            Self::JobEnded {
                vm,
                task,
                failure: None,
                ..
            } => write!(f, "vm {vm}: the {task} is complete"),
            Self::JobEnded {
                vm,
                task,
                failure: Some(reason),
                ..
            } => {
                write!(f, "vm {vm}: the {task} has failed: {reason}")
            }
            Self::BackupsPruned {
                vm,
                target,
                deleted,
                failure,
                ..
            } => {
                let noun = if *deleted == 1 { "backup" } else { "backups" };
                write!(
                    f,
                    "vm {vm}: its retention has deleted {deleted} {noun} on {target}"
                )?;
                match failure {
                    Some(reason) => write!(f, ", and has failed: {reason}"),
                    None => Ok(()),
                }
            }
            Self::ImageAhead {
                image,
                node,
                reason,
            } => {
                write!(
                    f,
                    "node {node} is to fetch image {image} ahead of need: {reason}"
                )
            }
        }
    }
}
