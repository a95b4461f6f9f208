//! Operators' settings for the transfers of this node, in a file, so that they survive a restart.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{EndpointId, ImageId, UnixMs};
use serde::{Deserialize, Serialize};

use blixard_blobs::Rates;
use blixard_runtime::kept::FileKind;

/// Description of the file. The limits of a thousand peers, and every image of the largest catalog three times, take
/// less than 2 MiB.
pub(super) const FILE_KIND: FileKind = FileKind {
    what: "the settings of transfers",
    bytes_max: 4 << 20,
    next_step: "remove it: this node then has no limits, paused transfers or requested images; set them again with \
                `blixard transfer limit`, `blixard transfer pause` and `blixard image fetch`",
};

/// Content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TransferSettings {
    /// Limits of the whole node.
    pub limits: Rates,
    /// Limits of single peers.
    pub peers: BTreeMap<EndpointId, Rates>,
    /// Images that are paused.
    pub paused: BTreeSet<ImageId>,
    /// Images that an operator requested, until they are complete.
    pub requested: BTreeSet<ImageId>,
    /// Deadlines of the requests that have one.
    pub(crate) deadlines: BTreeMap<ImageId, UnixMs>,
}

impl TransferSettings {
    /// Records an operator's request. A repeated request replaces the deadline.
    pub(super) fn add_request(&mut self, image: ImageId, deadline: Option<UnixMs>) {
        self.requested.insert(image);
        match deadline {
            Some(deadline) => self.deadlines.insert(image, deadline),
            None => self.deadlines.remove(&image),
        };
    }

    pub(super) fn remove_request(&mut self, image: ImageId) {
        self.requested.remove(&image);
        self.deadlines.remove(&image);
    }

    /// Sets the limits of one peer, or without a peer those of the whole node.
    pub(super) fn set_limit(&mut self, peer: Option<EndpointId>, rates: Rates) {
        let Some(peer) = peer else {
            self.limits = rates;
            return;
        };
        if rates == Rates::default() {
            self.peers.remove(&peer);
        } else {
            self.peers.insert(peer, rates);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use blixard_runtime::damage::Damage;
    use blixard_runtime::kept::KeptFile;

    #[tokio::test]
    async fn settings_survive_a_restart_and_damage_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("transfers.json");
        let open = || KeptFile::<TransferSettings>::open(&path, &FILE_KIND);
        let rates = Rates {
            up_bytes_per_s: Some(7 << 20),
            down_bytes_per_s: None,
        };
        let set = |settings: &mut TransferSettings| {
            settings.peers.insert(EndpointId([1; 32]), rates);
        };
        open().unwrap().change(set, |_| ()).await.unwrap();
        assert_eq!(open().unwrap().read().peers[&EndpointId([1; 32])], rates);
        for text in [
            "",
            "{",
            "{\"limit\": {}}",
            "{\"limits\": {\"up_bytes_per_s\": -1}}",
        ] {
            std::fs::write(&path, text).unwrap();
            let damage = open().unwrap_err().downcast::<Damage>().unwrap();
            assert!(
                damage.problem.contains("damaged") && damage.next_step.contains("transfer limit"),
                "{damage}"
            );
        }
    }
}
