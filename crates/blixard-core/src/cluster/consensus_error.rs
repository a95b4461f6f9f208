//! Errors of proposals and reads.

use crate::ErrorCode;
use crate::compat::sentences::reports_stopping_node;
use crate::limits::CONSENSUS_TIMEOUT_S;

/// Error of a proposal or a read.
#[derive(Debug, thiserror::Error)]
pub enum ConsensusError {
    /// No leader was found or reached in time. As far as this node knows, nothing was written.
    #[error(
        "no leader could be reached within {CONSENSUS_TIMEOUT_S} s: fewer than a majority of the voters may be running ({reason})"
    )]
    NoLeader {
        /// Last observed problem.
        reason: String,
    },
    /// The leader was lost while it worked on the command, or this node fell behind it. The command may have been
    /// written.
    #[error(
        "the outcome of the request is unknown: check the result before you try again ({reason})"
    )]
    Unknown {
        /// Last observed problem.
        reason: String,
    },
    /// Raft has stopped on this node.
    #[error("this node's consensus has stopped: {reason}")]
    Stopped {
        /// Cause.
        reason: String,
    },
}

impl ConsensusError {
    /// Reason of a proposal or read that has ended because this node stops.
    pub const STOPPING: &str = "this node's consensus has stopped";

    /// Returns the code of the error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Stopped { .. } => ErrorCode::NodeStopping,
            Self::NoLeader { reason } | Self::Unknown { reason }
                if reports_stopping_node(reason) =>
            {
                ErrorCode::NodeStopping
            }
            Self::NoLeader { .. } => ErrorCode::NoLeader,
            Self::Unknown { .. } => ErrorCode::OutcomeUnknown,
        }
    }

    /// Converts the error of a read. A read writes nothing, so its outcome is never unknown.
    pub fn of_read(self) -> Self {
        if let Self::Unknown { reason } = self {
            Self::NoLeader { reason }
        } else {
            self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outcome_of_a_read_is_never_unknown() {
        let error = ConsensusError::Unknown {
            reason: "no majority".into(),
        }
        .of_read();
        assert!(matches!(error, ConsensusError::NoLeader { .. }), "{error}");
    }
}
