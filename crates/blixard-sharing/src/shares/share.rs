//! List of a node's shares in a file, so that they survive a restart.

use std::collections::BTreeMap;

use blixard_core::{Part, SecretHash, ShareId, UnixMs};
use serde::{Deserialize, Serialize};

use blixard_runtime::kept::FileKind;

/// Description of the file. It takes less than 1 MiB with as many shares as allowed, each with the longest name.
pub(super) const FILE_KIND: FileKind = FileKind {
    what: "the list of shares",
    bytes_max: 4 << 20,
    next_step: "remove it: this node then has no shares, and its files have to be shared again, with new tickets",
};

/// A file or folder that is shared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Share {
    /// Hash of the secret in the ticket.
    pub secret_hash: SecretHash,
    /// Blob with the listing.
    pub listing: Part,
    /// Blob with the content of all files.
    pub content: Option<Part>,
    /// Name of the file or folder.
    pub name: String,
    /// True for a folder.
    pub is_folder: bool,
    /// Number of files.
    pub files: usize,
    /// Time at which the share was created.
    pub created_at: UnixMs,
    /// Time from which the share can no longer be fetched.
    pub expires_at: Option<UnixMs>,
}

impl Share {
    /// Returns true when the share has expired.
    pub fn is_expired(&self, now: UnixMs) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

/// All shares of a node.
pub type SharesById = BTreeMap<ShareId, Share>;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::BlobHash;

    use super::*;
    use blixard_runtime::damage::Damage;
    use blixard_runtime::kept::KeptFile;

    fn share() -> Share {
        Share {
            secret_hash: SecretHash([1; 32]),
            listing: Part {
                hash: BlobHash([2; 32]),
                bytes: 9,
            },
            content: None,
            name: "stuff".to_owned(),
            is_folder: true,
            files: 0,
            created_at: UnixMs(5),
            expires_at: Some(UnixMs(7)),
        }
    }

    #[tokio::test]
    async fn shares_survive_a_restart_and_damage_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shares.json");
        let open = || KeptFile::<SharesById>::open(&path, &FILE_KIND);
        let add = |shares: &mut SharesById| drop(shares.insert(ShareId([3; 8]), share()));
        open().unwrap().change(add, |_| ()).await.unwrap();
        assert_eq!(open().unwrap().read()[&ShareId([3; 8])], share());
        for text in ["", "{", "[]", "{\"0303030303030303\": {}}", "{\"03\": {}}"] {
            std::fs::write(&path, text).unwrap();
            let damage = open().unwrap_err().downcast::<Damage>().unwrap();
            assert!(
                damage.problem.contains("damaged") && damage.next_step.contains("shared again"),
                "{damage}"
            );
        }
    }
}
