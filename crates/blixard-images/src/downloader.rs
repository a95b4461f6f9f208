//! The host on which a download runs: its folder, the servers that it may reach, and the receiver of its progress.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blixard_core::ErrorCode;

use crate::address::Address;
use crate::error::ImageError;

/// Time limit for the DNS lookup of a server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Something that the user of a download should see.
#[derive(Debug, Clone, Copy)]
pub enum Event<'a> {
    /// A line of text, which may have characters from a server.
    Note(&'a str),
    /// Content has arrived.
    Receiving {
        /// Name of the file.
        name: &'a str,
        /// Bytes that the file had before this request.
        bytes_before: u64,
        /// Bytes that it has now.
        bytes_done: u64,
        /// Its size, if the server tells.
        bytes_total: Option<u64>,
    },
    /// The hash of this file is being computed.
    Verifying(&'a str),
    /// This step has begun, such as one of the conversion of a container. It counts no bytes.
    Converting(&'a str),
    /// A step that counts bytes has gone on, such as the unpacking of a disk.
    Working {
        /// The step.
        step: &'a str,
        /// Bytes of the step that are done.
        bytes: u64,
    },
    /// Content has gone to a node.
    Sending {
        /// Name of the file.
        name: &'a str,
        /// Bytes that are sent.
        bytes_done: u64,
        /// Its size, if that is known.
        bytes_total: Option<u64>,
    },
    /// The last step has ended.
    Idle,
}

/// Settings for downloads. Clones share their receiver.
#[derive(Clone)]
pub struct Downloader {
    /// Folders of the node that downloads. With `None`, a user downloads, and all files go to that user's cache.
    node: Option<NodeFolders>,
    is_allowed: Option<Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>>,
    /// Registries that may lack HTTPS, although they are not on loopback.
    plain_http_registries: Vec<String>,
    observer: Arc<dyn Fn(Event<'_>) + Send + Sync>,
}

#[derive(Clone)]
struct NodeFolders {
    downloads: PathBuf,
    cache: PathBuf,
}

impl Downloader {
    /// Returns the settings of the user who runs this process: the cache folder, Docker's logins, and any server.
    pub fn new(observer: impl Fn(Event<'_>) + Send + Sync + 'static) -> Self {
        Self {
            node: None,
            is_allowed: None,
            plain_http_registries: Vec::new(),
            observer: Arc::new(observer),
        }
    }

    /// Downloads for the clients of a node, so without the logins of the user who runs this process. Files go to
    /// `downloads`, and those that later downloads use again to `cache`.
    #[must_use]
    pub fn on_node(mut self, downloads: PathBuf, cache: PathBuf) -> Self {
        self.node = Some(NodeFolders { downloads, cache });
        self
    }

    /// Connects only to allowed addresses, also after a redirect.
    #[must_use]
    pub fn only_from(
        mut self,
        is_allowed: impl Fn(SocketAddr) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.is_allowed = Some(Arc::new(is_allowed));
        self
    }

    /// Pulls from these registries with plain HTTP if they lack HTTPS. Each is `HOST` or `HOST:PORT`.
    #[must_use]
    pub fn with_plain_http_for(mut self, registries: Vec<String>) -> Self {
        self.plain_http_registries = registries;
        self
    }

    pub(crate) fn allows_plain_http(&self, registry: &str) -> bool {
        let mut listed = self.plain_http_registries.iter();
        listed.any(|listed| listed.eq_ignore_ascii_case(registry))
    }

    pub(crate) fn is_of_user(&self) -> bool {
        self.node.is_none()
    }

    /// Passes an event to the receiver.
    pub fn tell(&self, event: Event<'_>) {
        (self.observer)(event);
    }

    /// Shows a line to the user.
    pub fn note(&self, text: &str) {
        self.tell(Event::Note(text));
    }

    /// Returns the folder of the cache for files of a kind.
    ///
    /// # Errors
    /// When the folder cannot be created.
    pub fn folder(&self, kind: &str) -> anyhow::Result<PathBuf> {
        match &self.node {
            Some(node) => created(node.cache.join(kind)),
            None => created(cache_of_user()?.join("blixard").join(kind)),
        }
    }

    /// Returns the file for a URL, in the folder for its kind.
    pub(crate) fn path_of(&self, kind: &str, address: &Address) -> anyhow::Result<PathBuf> {
        let folder = match &self.node {
            Some(node) => created(node.downloads.join(kind))?,
            None => self.folder(kind)?,
        };
        let hash = blake3::hash(address.url().as_str().as_bytes());
        Ok(folder.join(&hash.to_hex()[..32]))
    }

    /// Returns the allowed IP addresses of a server, or `None` if this downloader has no restriction. The list is empty
    /// for a name that does not resolve on this host, but that a proxy may still resolve.
    ///
    /// # Errors
    /// When no address of the server is allowed.
    pub async fn allowed_addresses(
        &self,
        address: &Address,
    ) -> Result<Option<Vec<SocketAddr>>, ImageError> {
        let Some(is_allowed) = &self.is_allowed else {
            return Ok(None);
        };
        let mut found = look_up(address).await;
        let first = found.first().copied();
        found.retain(|address| is_allowed(*address));
        match first {
            Some(refused) if found.is_empty() => {
                let message = format!(
                    "a node does not download {address}, because guests cannot reach {refused}"
                );
                let next_step =
                    format!("an admin can add {refused} to the setting `downloads.allow`");
                Err(ImageError::new(ErrorCode::AddressNotAllowed, message).next_step(next_step))
            }
            _ => Ok(Some(found)),
        }
    }
}

fn created(folder: PathBuf) -> anyhow::Result<PathBuf> {
    fs::create_dir_all(&folder).with_context(|| format!("create {}", folder.display()))?;
    Ok(folder)
}

async fn look_up(address: &Address) -> Vec<SocketAddr> {
    let url = address.url();
    let host = url.host_str().unwrap_or_default();
    let port = url.port_or_known_default().unwrap_or_default();
    if let Ok(ip) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        return vec![SocketAddr::new(ip, port)];
    }
    match tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, port))).await {
        Ok(Ok(found)) => found.collect(),
        _ => Vec::new(),
    }
}

fn cache_of_user() -> anyhow::Result<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    cache.context("there is no folder for downloads: set XDG_CACHE_HOME")
}
