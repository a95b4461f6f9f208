//! Secret keys on disk. A key is created once, only its owner can read it, and it is never replaced.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, bail};
use blixard_core::EndpointId;
use data_encoding::HEXLOWER;

use blixard_runtime::damage::{Damage, read_bounded};
use blixard_runtime::private_file::write_private;

/// Advice for the case that a key cannot be read.
pub const KEY_LOST: &str = "restore the key from a backup; without it, a node must be removed and join again with an \
                                   empty data directory, and a user's new key must be added to the cluster";
/// Maximum size of a key file: more than a key and some white space.
const KEY_FILE_BYTES_MAX: u64 = 4 << 10;

/// A secret key. Its public half is the identity of a node, a client or a cluster.
#[derive(Clone)]
pub struct SecretKey(iroh::SecretKey);

impl std::fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SecretKey(of {})", self.id().short())
    }
}

impl SecretKey {
    /// Generates a random key.
    pub fn generate() -> Self {
        Self(iroh::SecretKey::generate())
    }

    /// Returns the key with these bytes.
    pub fn from_bytes(bytes: &[u8; 32]) -> Self {
        Self(iroh::SecretKey::from_bytes(bytes))
    }

    /// Public half of the key.
    pub fn id(&self) -> EndpointId {
        EndpointId(*self.0.public().as_bytes())
    }

    /// Bytes of the key, for signatures of the node outside of handshakes.
    pub fn to_bytes(&self) -> [u8; 32] {
        self.0.to_bytes()
    }

    pub(super) fn inner(&self) -> &iroh::SecretKey {
        &self.0
    }
}

/// Reads a key file, or creates it if it does not exist.
///
/// # Errors
/// When the file cannot be read or created, when other users may read it, or when it holds no key. A damaged key is
/// never replaced: the cluster identifies this host by it.
pub fn load_or_create_key(path: &Path) -> anyhow::Result<SecretKey> {
    match std::fs::metadata(path) {
        Ok(meta) => {
            let mode = meta.mode() & 0o777;
            if mode & 0o077 != 0 {
                bail!(
                    "other users can read the key {} (mode {mode:o}): run `chmod 600` on it, and consider that it may \
                     have been copied",
                    path.display()
                );
            }
            let text = read_bounded(path, KEY_FILE_BYTES_MAX)
                .with_context(|| format!("read key {}", path.display()))?;
            let bytes = HEXLOWER
                .decode(text.trim_ascii())
                .ok()
                .and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
            let Some(bytes) = bytes else {
                let problem = "is damaged: expected 64 hexadecimal digits";
                return Err(Damage::new(path, problem, KEY_LOST).into());
            };
            Ok(SecretKey(iroh::SecretKey::from_bytes(&bytes)))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let key = SecretKey::generate();
            write_private(
                path,
                format!("{}\n", HEXLOWER.encode(&key.0.to_bytes())).as_bytes(),
            )?;
            Ok(key)
        }
        Err(error) => Err(error).with_context(|| format!("read key {}", path.display())),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_key_is_created_once_and_readable_only_by_its_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/node.key");
        let first = load_or_create_key(&path).unwrap();
        assert_eq!(load_or_create_key(&path).unwrap().id(), first.id());
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_damaged_or_readable_key_is_refused_and_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.key");
        write_private(&path, b"not a key").unwrap();
        assert!(
            load_or_create_key(&path)
                .unwrap_err()
                .to_string()
                .contains("damaged")
        );
        assert_eq!(std::fs::read(&path).unwrap(), b"not a key");
        std::fs::remove_file(&path).unwrap();
        load_or_create_key(&path).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(
            load_or_create_key(&path)
                .unwrap_err()
                .to_string()
                .contains("chmod 600")
        );
    }
}
