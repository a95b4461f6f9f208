//! Errors of requests about documents.

use blixard_api::{Fault, FaultKind};
use blixard_core::{DocumentKey, DocumentName, ShareId};

use super::{DOCUMENTS_MAX, KEYS_MAX, VALUE_BYTES_MAX};

/// Reason why a document cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    /// The node does not know the secret of its cluster yet.
    #[error("the documents are not open yet: try again in a moment")]
    NotOpen,
    /// The document does not exist.
    #[error("there is no document {0}: create it with `blixard doc create {0}`")]
    NoDocument(DocumentName),
    /// The key does not exist.
    #[error("document {0} has no key {1}")]
    NoKey(DocumentName, DocumentKey),
    /// The node has the entry but not its value.
    #[error(
        "the value of {1} in document {0} is not on this node, and no node that has it is reachable: try again later"
    )]
    NotHere(DocumentName, DocumentKey),
    /// The value is empty: an entry without bytes is a deletion.
    #[error("a value has at least one byte: delete the key instead")]
    Empty,
    /// The value is too long.
    #[error("a value has at most {VALUE_BYTES_MAX} bytes: import larger data as an image")]
    TooLarge,
    /// The document has as many keys as allowed.
    #[error("document {0} has {KEYS_MAX} keys already, deleted ones included, which is the limit")]
    Full(DocumentName),
    /// The cluster has as many documents as allowed.
    #[error("the cluster has {DOCUMENTS_MAX} documents already, which is the limit")]
    TooMany,
    /// The key's last entry is dated so far ahead of this clock that other members would refuse a later date.
    #[error(
        "the clock of this node is over ten minutes behind that of the node that wrote this key: correct the clock"
    )]
    ClockBehind,
    /// The clock differs from those of the other members: an entry would win over later ones, or lose against earlier
    /// ones. Holds the difference in seconds.
    #[error(
        "the clock of this node is {} s {} those of the other nodes, so writes would get the wrong order: correct \
         the clock, for example with `timedatectl set-ntp true`",
        .0.unsigned_abs(),
        if *.0 > 0 { "ahead of" } else { "behind" }
    )]
    ClockApart(i64),
    /// The document was joined with a ticket for reading.
    #[error(
        "document {0} belongs to another cluster, and was joined with a ticket for reading only"
    )]
    ReadOnly(DocumentName),
    /// Another document has the name.
    #[error("a document {0} exists already: join the other one under another name, with --as")]
    NameTaken(DocumentName),
    /// The document was joined already, under this name.
    #[error("this cluster already has this document, named {0}")]
    Here(DocumentName),
    /// The document to leave belongs to this cluster.
    #[error("document {0} belongs to this cluster: only joined documents can be left")]
    NotJoined(DocumentName),
    /// The other cluster does not accept the ticket.
    #[error("the ticket was refused: it was stopped, has expired, or never existed")]
    Refused,
    /// The other cluster does not answer.
    #[error("failed to join the document: {0}")]
    Unreached(String),
    /// The catalog cannot be shared for writing: it decides which images ticket holders may fetch.
    #[error(
        "the catalog cannot be shared for writing: its entries decide which images other clusters may fetch"
    )]
    Catalog,
    /// A share with this id exists.
    #[error("a share {0} exists already")]
    ShareExists(ShareId),
    /// There are as many tickets as allowed.
    #[error(
        "the cluster has as many document tickets as allowed: stop some with `blixard doc share NAME --stop ID`"
    )]
    TooManyShares,
    /// The store failed.
    #[error("the document store failed")]
    Storage(#[from] anyhow::Error),
}

impl From<DocumentError> for Fault {
    fn from(error: DocumentError) -> Self {
        let kind = match &error {
            DocumentError::NoDocument(_) | DocumentError::NoKey(..) => FaultKind::NotFound,
            DocumentError::NotOpen | DocumentError::NotHere(..) | DocumentError::Unreached(_) => {
                FaultKind::Unavailable
            }
            DocumentError::Empty | DocumentError::TooLarge => FaultKind::BadRequest,
            DocumentError::Full(_)
            | DocumentError::TooMany
            | DocumentError::ClockBehind
            | DocumentError::ClockApart(_) => FaultKind::Conflict,
            DocumentError::ReadOnly(_) | DocumentError::NameTaken(_) | DocumentError::Here(_) => {
                FaultKind::Conflict
            }
            DocumentError::NotJoined(_) | DocumentError::Catalog => FaultKind::Conflict,
            DocumentError::Refused | DocumentError::TooManyShares => FaultKind::Conflict,
            DocumentError::ShareExists(_) => FaultKind::Unknown,
            DocumentError::Storage(_) => FaultKind::Internal,
        };
        Self::new(kind, format!("{:#}", anyhow::Error::from(error)))
    }
}
