//! Classes of failures, and the retry of failed attempts.

use std::fmt;

use blixard_blobs::{FetchError, SourceFault};

/// Class of a failure. If sources fail in different ways, the class that best explains why the image does not arrive is
/// used: wrong content before a refusal, and a refusal before an unreachable source. The reason names all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureClass {
    /// No node is known that has the missing content.
    NoSource,
    /// The source is unreachable, or has stopped answering.
    PeerGone,
    /// The source answers, but does not deliver the content.
    Refused,
    /// The source sent content that does not match its hash.
    HashWrong,
    /// Content on this node does not match its hash.
    Damaged,
    /// The disk is too small, or images may take no more of it.
    NoSpace,
    /// The image's manifest is wrong. A retry does not help.
    Manifest,
    /// This node failed: its store, or a bug.
    Storage,
    /// The image was not complete by the deadline of its request. A retry would be too late.
    Deadline,
}

impl FailureClass {
    /// All classes.
    pub const ALL: [Self; 9] = [
        Self::NoSource,
        Self::PeerGone,
        Self::Refused,
        Self::HashWrong,
        Self::Damaged,
        Self::NoSpace,
        Self::Manifest,
        Self::Storage,
        Self::Deadline,
    ];

    /// Returns true if the sources caused the failure, or if there was no source.
    pub(super) fn is_of_sources(self) -> bool {
        matches!(
            self,
            Self::NoSource | Self::PeerGone | Self::Refused | Self::HashWrong
        )
    }

    /// Name of the class.
    pub fn word(self) -> &'static str {
        match self {
            Self::NoSource => "no_source",
            Self::PeerGone => "peer_gone",
            Self::Refused => "refused",
            Self::HashWrong => "hash_wrong",
            Self::Damaged => "damaged",
            Self::NoSpace => "no_space",
            Self::Manifest => "manifest",
            Self::Storage => "storage",
            Self::Deadline => "deadline",
        }
    }
}

/// Reason why an attempt failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Class of the failure.
    pub class: FailureClass,
    /// Description for people.
    pub reason: String,
}

impl Failure {
    /// Returns true if the transfer is retried automatically.
    pub(crate) fn is_retried(&self) -> bool {
        !matches!(self.class, FailureClass::Manifest | FailureClass::Deadline)
    }

    /// Creates the failure for a deadline that has passed.
    pub fn deadline() -> Self {
        Self {
            class: FailureClass::Deadline,
            reason: "the deadline passed before the image was complete".to_owned(),
        }
    }

    /// Creates the failure for a problem of this node.
    pub(super) fn storage(reason: impl fmt::Display) -> Self {
        Self {
            class: FailureClass::Storage,
            reason: reason.to_string(),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: {}",
            self.class.word().replace('_', " "),
            self.reason
        )
    }
}

impl From<SourceFault> for FailureClass {
    fn from(fault: SourceFault) -> Self {
        match fault {
            SourceFault::NoContent => Self::NoSource,
            SourceFault::Unreachable => Self::PeerGone,
            SourceFault::Refused => Self::Refused,
            SourceFault::WrongContent => Self::HashWrong,
        }
    }
}

impl From<FetchError> for Failure {
    fn from(error: FetchError) -> Self {
        let class = match &error {
            FetchError::NoSource => FailureClass::NoSource,
            FetchError::AllSourcesFailed(failed) => {
                let worst = failed.iter().map(|(_, failure)| failure.fault).max();
                worst.map_or(FailureClass::NoSource, FailureClass::from)
            }
            FetchError::Damaged(_) => FailureClass::Damaged,
            FetchError::NoSpace(_) | FetchError::NoRoom(_) => FailureClass::NoSpace,
            FetchError::WrongSize { .. } | FetchError::EmptyPart(_) | FetchError::LongPart(_) => {
                FailureClass::Manifest
            }
            FetchError::Storage(_) => FailureClass::Storage,
        };
        Self {
            class,
            reason: error.to_string(),
        }
    }
}
