//! Join tokens.

use blixard_core::{TokenId, UnixMs};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Request to create a join token.
#[derive(Debug, Clone, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    /// Lifetime in milliseconds. Without a value, the token is valid until it is revoked.
    #[schemars(range(min = 1))]
    pub ttl_ms: Option<u64>,
    /// Number of nodes that may join with the token. Without a value, there is no limit.
    #[schemars(range(min = 1))]
    pub uses: Option<u32>,
}

/// A join token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct TokenView {
    /// Id of the token.
    pub id: TokenId,
    /// State of the token: `valid`, `expired`, `used up` or `revoked`.
    pub state: String,
    /// Number of nodes that may still join with the token; `null` without a limit.
    pub uses_left: Option<u32>,
    /// Time at which the token expires; `null` if it does not expire.
    pub expires_at: Option<UnixMs>,
    /// Time of creation.
    pub created_at: UnixMs,
}

/// A new join token. Only this response contains the ticket, because the cluster keeps only its hash.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct CreatedToken {
    /// Ticket for `blixard node --join`.
    pub ticket: String,
    /// Token of the ticket.
    pub token: TokenView,
}
