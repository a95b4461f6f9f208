//! State that a user keeps on this host between commands: a client key, tickets of clusters, and the nodes started
//! here.
//!
//! ```text
//! client.key                   the user's key, by which clusters recognise this user
//! signed-in                    empty; shows that the key has had roles from `blixard login`
//! clusters/<cluster>.ticket    ticket that admits nodes of the same user, and gives clients the addresses of nodes
//! nodes/<endpoint>             the path of the registry file of a node that this user started on this host
//! ```

use std::ffi::{OsStr, OsString};
use std::fs::{DirBuilder, OpenOptions};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_core::ClusterId;
use blixard_core::limits::WORD_CHARS_MAX;
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::{User, getuid};

use blixard_runtime::damage::read_bounded;
use blixard_transport::{
    PeerAddress, Registry, SecretKey, Ticket, load_or_create_key, write_private,
};

/// Variable that sets the folder.
const DIR_VARIABLE: &str = "BLIXARD_STATE_DIR";
const SIGNED_IN_FILE: &str = "signed-in";
/// Maximum size of a file in the state folder. A larger file cannot be a ticket or a path.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// Maximum number of files read from one folder. Only a test that does not clean up has more clusters or nodes on one
/// host.
const FILES_MAX: usize = 1024;

/// Folder with a user's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserState {
    dir: PathBuf,
}

impl UserState {
    /// Returns the folder of the user that runs this process: `$BLIXARD_STATE_DIR`, else `$XDG_STATE_HOME/blixard`,
    /// else `~/.local/state/blixard`. The folder is created when the first file is written.
    ///
    /// # Errors
    /// Fails when none of the three variables is set.
    pub fn locate() -> anyhow::Result<Self> {
        Self::locate_by(|name| std::env::var_os(name))
    }

    fn locate_by(variable: impl Fn(&str) -> Option<OsString>) -> anyhow::Result<Self> {
        let path = |name: &str| {
            variable(name)
                .filter(|value| !value.is_empty())
                .map(PathBuf::from)
        };
        if let Some(dir) = path(DIR_VARIABLE) {
            // The path appears in advice to the user, who may read it in another folder.
            let dir = std::path::absolute(&dir)
                .with_context(|| format!("use {DIR_VARIABLE} {}", dir.display()))?;
            return Ok(Self { dir });
        }
        // The XDG base directory specification requires that a relative path is ignored.
        if let Some(base) = path("XDG_STATE_HOME").filter(|base| base.is_absolute()) {
            return Ok(Self {
                dir: base.join("blixard"),
            });
        }
        match path("HOME") {
            Some(home) => Ok(Self {
                dir: home.join(".local/state/blixard"),
            }),
            None => bail!("no folder is known for your client key: set {DIR_VARIABLE} or HOME"),
        }
    }

    /// Returns the state in a given folder.
    pub fn at(dir: PathBuf) -> Self {
        Self { dir }
    }

    /// Returns the folder's path.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the user's key. Creates it if there is none.
    ///
    /// # Errors
    /// See [`load_or_create_key`].
    pub fn client_key(&self) -> anyhow::Result<SecretKey> {
        let path = self.dir.join("client.key");
        if !path.exists() {
            // The lock ensures that commands started at the same time do not create different keys.
            let _lock = self.lock()?;
            return load_or_create_key(&path);
        }
        load_or_create_key(&path)
    }

    /// Records that the key has got roles by single sign-on.
    ///
    /// # Errors
    /// Fails when the folder cannot be written.
    pub fn record_sign_in(&self) -> anyhow::Result<()> {
        write_private(&self.dir.join(SIGNED_IN_FILE), &[])
    }

    /// Returns true if the key has ever got roles by single sign-on.
    pub fn has_signed_in(&self) -> bool {
        self.dir.join(SIGNED_IN_FILE).exists()
    }

    fn lock(&self) -> anyhow::Result<Flock<std::fs::File>> {
        let path = self.dir.join("lock");
        self.lock_file(&path)
            .with_context(|| format!("lock {}", path.display()))
    }

    /// Creates the state folder and a file in it if they are missing, and waits for an exclusive lock on that file.
    fn lock_file(&self, path: &std::path::Path) -> anyhow::Result<Flock<std::fs::File>> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)?;
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, errno)| errno.into())
    }

    /// Returns the ticket of a cluster that a node of this user has saved. An unreadable ticket counts as missing, with
    /// a warning in the log, because the node writes it again.
    pub fn local_ticket(&self, cluster: ClusterId) -> Option<Ticket> {
        read_ticket(&self.ticket_path(cluster)).filter(|ticket| ticket.cluster == cluster)
    }

    /// Saves a ticket. Replaces an earlier one of the same cluster.
    ///
    /// # Errors
    /// Fails when the ticket cannot be written.
    pub fn save_local_ticket(&self, ticket: &Ticket) -> anyhow::Result<()> {
        write_private(
            &self.ticket_path(ticket.cluster),
            format!("{ticket}\n").as_bytes(),
        )
    }

    fn ticket_path(&self, cluster: ClusterId) -> PathBuf {
        self.dir.join("clusters").join(format!("{cluster}.ticket"))
    }

    /// Returns the addresses of all known nodes, from the saved tickets and from the nodes started on this host.
    pub fn known_peers(&self) -> Vec<PeerAddress> {
        let tickets = files(&self.dir.join("clusters"))
            .into_iter()
            .filter(|path| path.extension() == Some(OsStr::new("ticket")))
            .filter_map(|path| read_ticket(&path));
        let mut peers: Vec<PeerAddress> = self
            .nodes()
            .into_iter()
            .map(|(_, registry)| registry.address())
            .collect();
        for peer in tickets.flat_map(|ticket| ticket.peers) {
            if !peers.iter().any(|known| known.endpoint == peer.endpoint) {
                peers.push(peer);
            }
        }
        peers
    }

    /// Records that this user started a node on this host, so that commands find it without `--addr`.
    ///
    /// # Errors
    /// Fails when the registry file cannot be read, or its path cannot be saved.
    pub fn remember_node(&self, registry_path: &Path) -> anyhow::Result<()> {
        let registry = Registry::read(registry_path)?;
        let path = std::path::absolute(registry_path)?;
        write_private(
            &self
                .dir
                .join("nodes")
                .join(registry.endpoint_id.to_string()),
            path.as_os_str().as_bytes(),
        )
    }

    /// Returns the nodes that this user started on this host, running or not. Skips those without a registry file.
    pub fn nodes(&self) -> Vec<(PathBuf, Registry)> {
        let paths = files(&self.dir.join("nodes"))
            .into_iter()
            .filter(|path| path.extension().is_none());
        let mut nodes: Vec<_> = paths
            .filter_map(|path| {
                let registry_path = PathBuf::from(OsString::from_vec(
                    read_bounded(&path, FILE_BYTES_MAX).ok()?,
                ));
                let registry = Registry::read(&registry_path).ok()?;
                Some((registry_path, registry))
            })
            .collect();
        nodes.sort_by_key(|(_, registry)| registry.cluster_node_id);
        nodes
    }

    /// Returns the user's name for the cluster's list of clients: the login name, or else the numeric user id.
    pub fn user_name(&self) -> String {
        let uid = getuid();
        let login = User::from_uid(uid).ok().flatten().map(|user| user.name);
        let name: String = login
            .unwrap_or_default()
            .chars()
            .filter(|c| !c.is_control())
            .collect();
        if name.is_empty() || name.chars().count() > WORD_CHARS_MAX {
            format!("uid-{uid}")
        } else {
            name
        }
    }
}

/// Returns the sorted paths in a folder. A missing folder has none.
fn files(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return Vec::new();
    };
    let mut paths: Vec<PathBuf> = entries
        .flatten()
        .map(|entry| entry.path())
        .take(FILES_MAX)
        .collect();
    paths.sort();
    paths
}

fn read_ticket(path: &Path) -> Option<Ticket> {
    let content = read_bounded(path, FILE_BYTES_MAX).ok()?;
    match String::from_utf8_lossy(&content).parse() {
        Ok(ticket) => Some(ticket),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "ignoring a saved ticket, because it cannot be read");
            None
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use blixard_core::{EndpointId, NodeId};

    use super::*;

    fn state() -> (tempfile::TempDir, UserState) {
        let dir = tempfile::tempdir().unwrap();
        let state = UserState {
            dir: dir.path().join("state"),
        };
        (dir, state)
    }

    fn peer(byte: u8) -> PeerAddress {
        PeerAddress {
            endpoint: EndpointId([byte; 32]),
            addresses: vec!["127.0.0.1:7001".parse().unwrap()],
            relay_url: None,
        }
    }

    #[test]
    fn the_first_variable_that_is_set_determines_the_folder() {
        let locate = |variables: &[(&str, &str)]| {
            UserState::locate_by(|name| {
                variables
                    .iter()
                    .find(|(known, _)| *known == name)
                    .map(|(_, value)| value.into())
            })
            .map(|state| state.dir)
        };
        let all = &[
            ("BLIXARD_STATE_DIR", "/a"),
            ("XDG_STATE_HOME", "/b"),
            ("HOME", "/c"),
        ];
        assert_eq!(locate(all).unwrap(), Path::new("/a"));
        assert_eq!(
            locate(&[("BLIXARD_STATE_DIR", ""), all[1], all[2]]).unwrap(),
            Path::new("/b/blixard")
        );
        assert_eq!(
            locate(&[("XDG_STATE_HOME", "relative"), ("HOME", "/c")]).unwrap(),
            Path::new("/c/.local/state/blixard")
        );
        assert!(
            locate(&[("BLIXARD_STATE_DIR", "here")])
                .unwrap()
                .is_absolute()
        );
        assert!(
            locate(&[])
                .unwrap_err()
                .to_string()
                .contains("BLIXARD_STATE_DIR")
        );
    }

    #[test]
    fn concurrent_callers_get_the_same_key() {
        let (_dir, state) = state();
        let ids: Vec<EndpointId> = std::thread::scope(|scope| {
            let asked: Vec<_> = (0..8)
                .map(|_| scope.spawn(|| state.client_key().unwrap().id()))
                .collect();
            asked
                .into_iter()
                .map(|thread| thread.join().unwrap())
                .collect()
        });
        assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    }

    #[test]
    fn a_ticket_is_saved_privately_and_found_by_its_cluster() {
        let (_dir, state) = state();
        let ours = ClusterId([1; 32]);
        let other = ClusterId([2; 32]);
        assert_eq!(state.local_ticket(ours), None);
        assert_eq!(state.known_peers(), []);
        let ticket = |cluster, byte| Ticket {
            cluster,
            peers: vec![peer(byte)],
            secret: None,
        };
        state.save_local_ticket(&ticket(ours, 7)).unwrap();
        state.save_local_ticket(&ticket(other, 8)).unwrap();
        assert_eq!(state.local_ticket(ours), Some(ticket(ours, 7)));
        assert_eq!(
            std::fs::metadata(state.ticket_path(ours)).unwrap().mode() & 0o777,
            0o600
        );
        assert_eq!(state.known_peers(), [peer(7), peer(8)]);

        std::fs::rename(state.ticket_path(other), state.ticket_path(ours)).unwrap();
        assert_eq!(
            state.local_ticket(ours),
            None,
            "a ticket of another cluster under this name"
        );
        std::fs::write(state.ticket_path(ours), "damaged").unwrap();
        assert_eq!(state.local_ticket(ours), None);
        assert_eq!(state.known_peers(), []);
    }

    #[test]
    fn a_node_is_listed_as_long_as_its_registry_file_exists() {
        let (dir, state) = state();
        let data_dir = dir.path().join("data");
        for number in [2, 1] {
            let registry = Registry {
                cluster_node_id: NodeId(number),
                endpoint_id: EndpointId([number as u8; 32]),
                direct_addresses: vec!["127.0.0.1:7001".parse().unwrap()],
                relay_url: None,
                cluster_id: ClusterId([1; 32]),
            };
            registry.write(&data_dir).unwrap();
            state
                .remember_node(&Registry::path(&data_dir, NodeId(number)))
                .unwrap();
        }
        let numbers = |state: &UserState| -> Vec<u64> {
            state
                .nodes()
                .iter()
                .map(|(_, registry)| registry.cluster_node_id.0)
                .collect()
        };
        assert_eq!(numbers(&state), [1, 2]);
        assert_eq!(state.known_peers().len(), 2);
        std::fs::remove_file(Registry::path(&data_dir, NodeId(1))).unwrap();
        assert_eq!(numbers(&state), [2]);
        assert!(state.remember_node(&data_dir.join("missing")).is_err());
    }

    #[test]
    fn the_user_name_is_not_empty() {
        let (_dir, state) = state();
        assert!(!state.user_name().is_empty());
    }
}
