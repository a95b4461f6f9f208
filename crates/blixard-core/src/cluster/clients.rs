//! Records of actors, join tokens and clients.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{EndpointId, NodeId, SecretHash, TokenId, UnixMs};

/// Origin of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Actor {
    /// A node of the cluster: for the leader's decisions and the agents' reports.
    Node(NodeId),
    /// A client, for requests of a user.
    Client(EndpointId),
}

/// Token with which nodes join. A ticket carries its secret; the state stores only the secret's hash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Id of the token in lists and for revocation.
    pub id: TokenId,
    /// Hash of the secret.
    pub secret_hash: SecretHash,
    /// Number of nodes that may still join with it; without a number, there is no limit.
    pub uses_left: Option<u32>,
    /// Time from which it is refused; without a time, it does not expire.
    pub expires_at: Option<UnixMs>,
    /// True if it was revoked.
    pub revoked: bool,
    /// Time of its creation.
    pub created_at: UnixMs,
}

/// Client that may use the control API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client {
    /// The user's public key.
    pub key: EndpointId,
    /// Name for people, such as the user's login name.
    pub name: String,
    /// Time when it was added.
    pub added_at: UnixMs,
    /// Role, which decides what it may request.
    pub role: ClientRole,
}

/// Rights of a client. Each role includes the rights of the ones before it.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, JsonSchema, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum ClientRole {
    /// Reads the state and the history of the cluster.
    Viewer,
    /// Also changes vms and images, and accesses their content: consoles and the data of images.
    Operator,
    /// Also changes the cluster and the access to it: nodes, settings, tokens and clients.
    Admin,
}

impl ClientRole {
    /// All roles, from the fewest rights to the most.
    pub const ALL: [Self; 3] = [Self::Viewer, Self::Operator, Self::Admin];

    /// Name of the role in text.
    pub fn word(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for ClientRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

/// Error for text that names no role.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a role: choose viewer, operator or admin")]
pub struct ParseRoleError(String);

impl FromStr for ClientRole {
    type Err = ParseRoleError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let role = Self::ALL.into_iter().find(|role| role.word() == text);
        role.ok_or_else(|| ParseRoleError(text.chars().take(80).collect()))
    }
}
