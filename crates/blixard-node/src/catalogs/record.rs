//! Records in a catalog: published images below `images/`, and the nodes that serve them below `nodes/`.
//!
//! A catalog is a document, so another node has written the records that are read here. In a catalog that this cluster
//! follows, it is a node of another cluster.

use blixard_core::limits::ADDRESSES_MAX;
use blixard_core::{DocumentKey, EndpointId, ImageName, Manifest};
use serde::{Deserialize, Serialize};

use blixard_transport::PeerAddress;

/// Prefix of the keys of images.
pub(super) const IMAGES: &str = "images/";
/// Prefix of the keys of nodes.
pub(super) const NODES: &str = "nodes/";
/// Limit on the length of a note: a paragraph.
pub(crate) const NOTE_CHARS_MAX: usize = 1000;
/// Limit on the length of a record. Only the kernel's command line and the note can be long, and escaping can make them
/// six times as long.
pub(super) const RECORD_BYTES_MAX: u64 = 32 << 10;

/// An image that a cluster publishes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PublishedImage {
    /// Files and boot parameters of the image.
    pub(crate) manifest: Manifest,
    /// Note of the publisher about the image.
    #[serde(default)]
    pub(crate) note: Option<String>,
}

impl PublishedImage {
    /// Decodes a record. Returns `None` when it is not valid.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() as u64 > RECORD_BYTES_MAX {
            return None;
        }
        let read: Self = serde_json::from_slice(bytes).ok()?;
        let is_note_valid = read
            .note
            .as_ref()
            .is_none_or(|note| note.chars().count() <= NOTE_CHARS_MAX);
        let is_manifest_valid = blixard_core::limits::manifest(&read.manifest).is_ok();
        (is_note_valid && is_manifest_valid).then_some(read)
    }

    /// Encodes the record.
    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain data always encodes into memory")
    }
}

/// Decodes the address of a node in a publishing cluster. A record is accepted only for the node that its key names.
pub(super) fn node(key: &DocumentKey, bytes: &[u8]) -> Option<PeerAddress> {
    let named: EndpointId = key.as_str().strip_prefix(NODES)?.parse().ok()?;
    let address: PeerAddress = serde_json::from_slice(bytes).ok()?;
    (address.endpoint == named && address.addresses.len() <= ADDRESSES_MAX).then_some(address)
}

/// Returns the name of an image from its key.
pub(super) fn image_name(key: &DocumentKey) -> Option<ImageName> {
    key.as_str().strip_prefix(IMAGES)?.parse().ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::{BlobHash, Part};

    use super::*;

    #[test]
    fn a_record_round_trips_and_an_invalid_one_is_rejected() {
        let manifest = blixard_blobs::testing::disk(Part {
            hash: BlobHash([1; 32]),
            bytes: 7,
        });
        let image = PublishedImage {
            manifest,
            note: Some("of May".to_owned()),
        };
        assert_eq!(PublishedImage::decode(&image.encode()), Some(image.clone()));
        let long = PublishedImage {
            note: Some("x".repeat(NOTE_CHARS_MAX + 1)),
            ..image.clone()
        };
        let empty = blixard_blobs::testing::disk(Part {
            hash: BlobHash([1; 32]),
            bytes: 0,
        });
        for odd in [
            long,
            PublishedImage {
                manifest: empty,
                note: None,
            },
        ] {
            assert_eq!(PublishedImage::decode(&odd.encode()), None);
        }
        let padded = [image.encode(), vec![b' '; RECORD_BYTES_MAX as usize]].concat();
        assert_eq!(PublishedImage::decode(&padded), None);
    }

    #[test]
    fn an_address_is_accepted_only_under_the_key_of_its_own_node() {
        let address = PeerAddress {
            endpoint: EndpointId([7; 32]),
            addresses: vec!["127.0.0.1:1".parse().unwrap()],
            relay_url: None,
        };
        let text = serde_json::to_vec(&address).unwrap();
        let key = |key: u8| format!("{NODES}{}", EndpointId([key; 32])).parse().unwrap();
        assert_eq!(node(&key(7), &text), Some(address));
        assert_eq!(node(&key(8), &text), None);
    }
}
