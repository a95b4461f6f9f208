//! Comparison of the disks of images.

use blixard_core::ImageName;
use blixard_core::chunks::Compared;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Comparison of an image's disk with that of a base image. It shows how much would have to be sent to a node that has
/// the base image. The four numbers of bytes add up to the length of the disk.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct ComparedView {
    /// Base image; `null` if the node has no image yet.
    pub base: Option<ImageName>,
    /// Bytes that are zeros, which are never sent.
    pub zero_bytes: u64,
    /// Bytes that are also in the base image.
    pub known_bytes: u64,
    /// Bytes that are not in the base image, without repetitions.
    pub fresh_bytes: u64,
    /// Bytes that are not in the base image, and repeat earlier content of the same disk.
    pub repeated_bytes: u64,
}

impl ComparedView {
    /// Creates the view of a comparison.
    pub fn new(base: Option<ImageName>, compared: Compared) -> Self {
        let Compared {
            zero_bytes,
            known_bytes,
            fresh_bytes,
            repeated_bytes,
        } = compared;
        Self {
            base,
            zero_bytes,
            known_bytes,
            fresh_bytes,
            repeated_bytes,
        }
    }
}
