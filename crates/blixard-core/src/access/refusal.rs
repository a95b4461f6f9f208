//! Reasons to refuse a command because of its sender.

use serde::{Deserialize, Serialize};

use crate::cluster::ClientRole;
use crate::explanation::Explanation;
use crate::{EndpointId, NodeId, text};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum AccessRefusal {
    NoRoleInCluster {
        required: ClientRole,
        client: String,
    },
    UnknownKey {
        key: EndpointId,
    },
    RoleIsTooLow {
        required: ClientRole,
        client: String,
        role: ClientRole,
        key: EndpointId,
    },
    NotAMember {
        node: NodeId,
    },
    OnlyForNodes,
    OnlyForThatNode {
        node: NodeId,
    },
}

impl AccessRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::NoRoleInCluster { required, client } => Explanation::not_allowed(format!(
                "this needs the role {required} for the whole cluster, which client {client} \
                     does not have"
            ))
            .then("ask an admin"),
            Self::UnknownKey { key } => Explanation::not_allowed(format!(
                "the client key {key} is not known to the cluster"
            ))
            .with_hint(format!(
                "ask an admin to run `blixard client grant {key} --role ROLE`"
            )),
            Self::RoleIsTooLow {
                required,
                client,
                role,
                key,
            } => Explanation::not_allowed(format!(
                "this needs the role {required}, and client {client} has the role {role}"
            ))
            .then(format!(
                "an admin can give it with `blixard client grant {key} --role {required}`"
            )),
            Self::NotAMember { node } => {
                Explanation::not_allowed(text!("{node} is not a member of the cluster", node))
                    .with_hint("join the cluster again with `blixard cluster join`")
            }
            Self::OnlyForNodes => {
                Explanation::not_allowed("only the nodes of the cluster decide and report this")
                    .with_hint("correct the program that has sent the command")
            }
            Self::OnlyForThatNode { node } => {
                Explanation::not_allowed(text!("only {node} itself may report this", node))
                    .with_hint("correct the program that has sent the command")
            }
        }
    }
}
