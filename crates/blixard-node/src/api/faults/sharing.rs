//! Faults of requests about shares of files, and the tickets of documents.

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::{BlobHash, DocumentName, NodeId, ShareId, text};
use blixard_sharing::shares::ShareError;
use blixard_transport::TicketError;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SharingFault {
    ShareNotFound {
        node: NodeId,
        share: ShareId,
    },
    ListingNotFound(BlobHash),
    ShareWithoutLifetime,
    ShareTicketLost(ShareId),
    TicketNotFound {
        document: DocumentName,
        share: ShareId,
    },
    TicketWithoutLifetime,
    DocumentTicketLost {
        document: DocumentName,
        share: ShareId,
    },
    ValueInterrupted {
        reason: String,
    },
}

impl From<SharingFault> for Fault {
    fn from(fault: SharingFault) -> Self {
        match fault {
            SharingFault::ShareNotFound { node, share } => {
                let problem = text!("{node} has no share {share}", node);
                Self::about_hosts(FaultKind::NotFound, problem)
                    .with_hint("see `blixard share list`")
            }
            SharingFault::ListingNotFound(listing) => {
                let problem = format!("listing {} is not on this host", listing.short());
                Self::new(FaultKind::NotFound, problem)
                    .then("upload it again (unused uploads are kept for an hour)")
            }
            SharingFault::ShareWithoutLifetime => {
                let problem = "the lifetime of a share must be longer than 0";
                Self::new(FaultKind::BadRequest, problem)
                    .with_hint("choose a longer lifetime, or none")
            }
            SharingFault::ShareTicketLost(share) => {
                let problem = "the share was created, but its ticket was lost with the response";
                let next_step =
                    format!("stop it with `blixard share --stop {share}`, and share again");
                Self::new(FaultKind::Unknown, problem).then(next_step)
            }
            SharingFault::TicketNotFound { document, share } => {
                let problem = format!("document {document} has no ticket {share}");
                let next_step = format!("see `blixard doc show {document}`");
                Self::new(FaultKind::NotFound, problem).with_hint(next_step)
            }
            SharingFault::TicketWithoutLifetime => {
                let problem = "the lifetime of a ticket must be longer than 0";
                Self::new(FaultKind::BadRequest, problem)
                    .with_hint("choose a longer lifetime, or none")
            }
            SharingFault::DocumentTicketLost { document, share } => {
                let problem = "the ticket was created, but lost with the response";
                let next_step = format!(
                    "revoke it with `blixard doc share {document} --stop {share}`, and share again"
                );
                Self::new(FaultKind::Unknown, problem).then(next_step)
            }
            SharingFault::ValueInterrupted { reason } => {
                let problem = format!("the upload of the value was interrupted: {reason}");
                Self::new(FaultKind::BadRequest, problem).with_hint("set the value again")
            }
        }
    }
}

/// Converts the error of the store of shares.
pub(crate) fn of_share(error: ShareError) -> Fault {
    match error {
        // A conflict, because the request itself is valid and the uploaded content is not.
        ShareError::Listing(_) => Fault::new(FaultKind::Conflict, error),
        ShareError::TooMany => {
            Fault::with_code(FaultKind::Conflict, ErrorCode::LimitReached, error)
                .with_hint("stop some with `blixard share --stop`")
        }
        ShareError::NoContent => Fault::not_found(error).with_hint("upload it first"),
        // This is a retry. The first try created the share, and its secret was lost with the response.
        ShareError::Exists(share) => SharingFault::ShareTicketLost(share).into(),
        ShareError::Failed(error) => error.into(),
    }
}

/// Converts the error of a document's ticket. Any text is a valid request, so a wrong ticket is a conflict.
pub(crate) fn of_ticket(error: &TicketError) -> Fault {
    let next_step = match error {
        TicketError::Prefix | TicketError::Kind(_) => "use a ticket of `blixard doc share`",
        TicketError::Checksum => "copy it again",
        TicketError::Format(_) => "install a newer version",
        TicketError::Content => "ask for a new one",
    };
    Fault::new(FaultKind::Conflict, error).with_hint(next_step)
}
