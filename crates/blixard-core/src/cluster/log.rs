//! Positions in Raft's log, and the two halves of its terms: the generation, which counts recoveries, and the number of
//! elections since the last recovery.

use serde::{Deserialize, Serialize};

use crate::NodeId;

/// Lower bits of a term, which count elections. At one election a second, they last for 136 years.
const ELECTION_BITS: u32 = 32;
/// Lower bits of a generation, which identify the node of the recovery.
const NODE_BITS: u32 = 16;

/// Number of recoveries of a cluster, and the node of the last one. The generation is the upper half of Raft's terms.
/// If two halves of a cluster both continued, the one with the higher generation is the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Generation(u32);

impl Generation {
    /// Returns the generation of a term.
    pub fn of(term: u64) -> Self {
        Self(u32::try_from(term >> ELECTION_BITS).expect("half of 64 bits are 32"))
    }

    /// Returns the generation that begins with a recovery on a node. Independent recoveries on two nodes begin
    /// different generations, as long as the numbers of the nodes differ in the last 16 bits. Returns `None` after
    /// 65,535 recoveries.
    pub fn next(self, node: NodeId) -> Option<Self> {
        let count = (self.0 >> NODE_BITS)
            .checked_add(1)
            .filter(|count| *count < 1 << (u32::BITS - NODE_BITS))?;
        let node =
            u32::try_from(node.0 & ((1 << NODE_BITS) - 1)).expect("16 bits are fewer than 32");
        Some(Self(count << NODE_BITS | node))
    }

    /// Returns the term of the recovery itself. Elections use the terms after it.
    pub fn first_term(self) -> u64 {
        u64::from(self.0) << ELECTION_BITS
    }
}

/// Returns the number of elections in the generation of a term, which is the term that users see.
pub fn elections(term: u64) -> u64 {
    term & ((1 << ELECTION_BITS) - 1)
}

/// Position in the log. Of two logs, the one with the higher last position is more advanced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LogPosition {
    /// Term in which the entry was written.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
}
