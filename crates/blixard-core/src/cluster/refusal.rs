//! Reasons to refuse the cluster's settings, a node's record or a token.

use serde::{Deserialize, Serialize};

use crate::TokenId;
use crate::explanation::Explanation;

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ClusterRefusal {
    FirstClientIsNoAdmin,
    TokenIdTaken {
        token: TokenId,
    },
    VotersOutOfRange {
        voters: u8,
    },
    CopiesOutOfRange {
        copies: u8,
        max: u8,
    },
    NodeIdIsZero,
    AddressIsUnreachable {
        address: String,
    },
    OvercommitIsTooHigh {
        percent: u32,
        what: String,
        max: u32,
    },
    TokenHasNoUses,
    TokenHasExpired,
    NotOfOneNode {
        operation: String,
    },
}

impl ClusterRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::FirstClientIsNoAdmin => {
                Explanation::malformed("the first client of a cluster is its admin")
            }
            Self::TokenIdTaken { token } => {
                Explanation::malformed(format!("a token {token} exists already"))
            }
            Self::VotersOutOfRange { voters } => {
                Explanation::invalid(format!("{voters} voters are not possible"))
                    .then("choose 1, 3, 5 or 7")
            }
            Self::CopiesOutOfRange { copies, max } => {
                Explanation::invalid(format!("{copies} copies of an image are not possible"))
                    .then(format!("choose 1 to {max}"))
            }
            Self::NodeIdIsZero => {
                Explanation::invalid("a host's id must not be 0").then("choose --id 1 or higher")
            }
            Self::AddressIsUnreachable { address } => Explanation::invalid(format!(
                "{address} is not an address that another host could reach"
            ))
            .with_hint("give an address and a port that other hosts can reach"),
            Self::OvercommitIsTooHigh { percent, what, max } => Explanation::invalid(format!(
                "{percent} % overcommit of {what} is more than {max} %"
            ))
            .with_hint(format!("choose at most {max} %")),
            Self::TokenHasNoUses => {
                Explanation::invalid("no host can join with a token that has 0 uses")
                    .with_hint("choose at least 1 use")
            }
            Self::TokenHasExpired => Explanation::invalid("the token would have expired already")
                .with_hint("choose a later end, and check the clock of this host"),
            Self::NotOfOneNode { operation } => {
                Explanation::malformed(format!("to {operation} is not a matter of one node"))
            }
        }
    }
}
