//! Faults of requests about images, their uploads and their copies on nodes.

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::{Architecture, BlobHash, ImageName, NodeId, text};

use crate::catalogs::{NOTE_CHARS_MAX, PullError};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ImageFault {
    ImageNotFound(ImageName),
    Deleted,
    PartNotFound { image: ImageName, part: String },
    HoldersAreSilent(ImageName),
    OfferNotFound { reason: String },
    UploadNotFound(BlobHash),
    UploadLimitReached { limit: usize },
    UploadInterrupted { reason: String },
    NoRoom { reason: String },
    OnWitness(NodeId),
    Unusable { part: &'static str, reason: String },
    OtherArchitecture(Architecture),
    CannotBePinned(NodeId),
    VerificationNotFound(NodeId),
    NoDiskToCompare(ImageName),
    NoChunkIndex(ImageName),
    UnreadableChunkIndex(ImageName),
    NoteTooLong,
}

impl From<ImageFault> for Fault {
    fn from(fault: ImageFault) -> Self {
        match fault {
            ImageFault::ImageNotFound(image) => {
                let problem = format!("there is no image named {image}");
                Self::with_code(FaultKind::NotFound, ErrorCode::ImageNotFound, problem)
            }
            ImageFault::Deleted => {
                let problem = "the image was deleted right after it was added";
                Self::with_code(FaultKind::NotFound, ErrorCode::ImageNotFound, problem)
            }
            ImageFault::PartNotFound { image, part } => {
                let problem = format!("image {image} has no part named {part:?}");
                let next_step = format!("see `blixard image show {image}`");
                Self::new(FaultKind::NotFound, problem).with_hint(next_step)
            }
            ImageFault::HoldersAreSilent(image) => {
                let problem = format!("no host that holds image {image} is reachable");
                Self::new(FaultKind::Unavailable, problem)
            }
            ImageFault::OfferNotFound { reason } => {
                let problem = format!("no file is offered on this host ({reason})");
                Self::new(FaultKind::NotFound, problem).then("send its content to POST /v1/blobs")
            }
            ImageFault::UploadNotFound(blob) => {
                let problem = format!("blob {} is not on this host", blob.short());
                Self::new(FaultKind::NotFound, problem)
                    .then("upload it again (unused uploads are kept for an hour)")
            }
            ImageFault::UploadLimitReached { limit } => {
                let problem = format!("{limit} uploads wait to become part of an image");
                Self::with_code(FaultKind::Conflict, ErrorCode::LimitReached, problem)
                    .then("add the images first")
            }
            ImageFault::UploadInterrupted { reason } => {
                let problem = format!("the upload was interrupted: {reason}");
                Self::new(FaultKind::BadRequest, problem).with_hint("upload it again")
            }
            ImageFault::NoRoom { reason } => Self::new(FaultKind::Conflict, reason),
            ImageFault::OnWitness(node) => {
                let problem = text!("{node} is a witness, which holds no images", node);
                Self::about_hosts(FaultKind::Conflict, problem)
                    .then("ask another host, with --addr")
            }
            ImageFault::Unusable { part, reason } => {
                let problem = format!("the {part} cannot be used: {reason}");
                Self::new(FaultKind::Conflict, problem)
            }
            ImageFault::OtherArchitecture(of_kernel) => {
                let problem = format!("the kernel is for {of_kernel}");
                Self::new(FaultKind::Conflict, problem)
                    .with_hint("choose that architecture, or another kernel")
            }
            ImageFault::CannotBePinned(node) => {
                let problem = text!(
                    "{node} does not hold the image and shares none (p2p_enabled is false)",
                    node
                );
                Self::about_hosts(FaultKind::Conflict, problem).then("import it there")
            }
            ImageFault::VerificationNotFound(node) => {
                let problem = text!("{node} has not verified the image since it started", node);
                Self::about_hosts(FaultKind::NotFound, problem)
                    .with_hint("run `blixard image verify`")
            }
            ImageFault::NoDiskToCompare(image) => {
                let problem = format!("image {image} has no disk that could be compared");
                Self::new(FaultKind::Conflict, problem).with_hint("choose an image with a disk")
            }
            ImageFault::NoChunkIndex(image) => {
                let problem = format!(
                    "the disk of image {image} has no index of its chunks: it is too large for one"
                );
                Self::new(FaultKind::Conflict, problem).with_hint("choose a smaller image")
            }
            ImageFault::UnreadableChunkIndex(image) => {
                let problem = format!(
                    "the index of the chunks of image {image} cannot be read, here or on a host that holds it"
                );
                Self::new(FaultKind::Unavailable, problem)
            }
            ImageFault::NoteTooLong => {
                let problem = format!("a note has at most {NOTE_CHARS_MAX} characters");
                Self::new(FaultKind::BadRequest, problem).with_hint("shorten the note")
            }
        }
    }
}

impl From<PullError> for Fault {
    fn from(error: PullError) -> Self {
        match error {
            PullError::Catalog(error) => error.into(),
            PullError::Internal(error) => error.into(),
            PullError::NotFollowed(_) | PullError::NotPublished(..) => {
                Self::new(FaultKind::NotFound, error).then("see `blixard catalog list`")
            }
            PullError::NameTaken(_) => {
                Self::with_code(FaultKind::Conflict, ErrorCode::NameTaken, error)
                    .then("choose another name with --name")
            }
            PullError::TooMany => {
                Self::with_code(FaultKind::Conflict, ErrorCode::LimitReached, error)
                    .then("wait until one is complete")
            }
            PullError::NotSharing => Self::new(FaultKind::Conflict, error).then("use another host"),
            PullError::KnownAs(_) | PullError::Failed(_) => Self::new(FaultKind::Conflict, error),
        }
    }
}
