//! Finds and downloads images: the names of the library, the servers of publishers, their lists of hashes, and
//! registries of containers.
//!
//! `import/fetch.rs` of `blixard-client` drives every download: on a node as an operation, and on a client for a server
//! that only its own host reaches.
//!
//! This crate is a part of `blixard-node` and of the program `blixard`. Its items may change in any release.

mod address;
mod cd;
mod checksums;
pub mod container;
mod download;
mod downloader;
mod error;
mod http;
mod library;
mod list_file;
pub mod registry;
mod releases;
mod secrets;
mod session;

pub use address::{Address, FILE_ENDINGS, is_url};
pub use cd::is_hybrid_installer;
pub use download::{Download, FREE_BYTES_MIN, Hashes, Remote, fetch, fetch_text};
pub use downloader::{Downloader, Event};
pub use error::ImageError;
pub use library::{Found, Library, built_in_entry};
pub use list_file::Entry;
pub use secrets::without_secrets;
