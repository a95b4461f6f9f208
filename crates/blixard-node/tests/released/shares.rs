//! Files that users share by ticket.

use std::error::Error;
use std::fmt::{Debug, Display};
use std::io;
use std::path::{Path, PathBuf};

use blixard_core::{BlobHash, Part};
use blixard_node::api::{BlobView, Client, ClientError};
use blixard_node::shares::{
    ENTRIES_MAX, Entry, FetchError, FetchProgress, Fetched, Kind, LISTING_BYTES_MAX, Listing,
    ListingError, PackError, Packed, ShareTicket, StagingError, fetch,
};
use blixard_node::transport::{PeerAddress, TicketError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

fields! {
    Entry { path: Vec<u8>, mode: u32, kind: Kind }
    FetchProgress {
        name: String, files: usize, done_bytes: u64, found_bytes: u64, total_bytes: u64, waits: Option<String>,
    }
    Fetched { path: PathBuf, is_folder: bool, files: usize, bytes: u64, received_bytes: u64, leftover: Option<PathBuf> }
    Listing { name: Vec<u8>, entries: Vec<Entry>, content: Option<Part> }
    ShareTicket { node: PeerAddress, secret: [u8; 32], listing: Part }
}

variants! {
    FetchError {
        Refused, Unreachable { reason: String }, Lie(String), Listing(ListingError), Hidden(String),
        Staging(StagingError), Failed(anyhow::Error),
    }
    Kind { Folder, File(u64), Link(Vec<u8>) }
    ListingError {
        TooLong, Format(u8), Unreadable, NoRoot, Path(String), Order(String), NoFolder(String), Mode(String),
        Link(String, String), Length,
    }
    PackError {
        Read { path: PathBuf, source: io::Error }, Strange { path: PathBuf, what: &'static str },
        Link { path: PathBuf, to: String }, Listing(ListingError),
    }
    StagingError {
        Exists(PathBuf), Folder(PathBuf), InUse(PathBuf), Foreign(PathBuf),
        NoSpace { folder: PathBuf, needed_bytes: u64, free_bytes: u64 }, Damaged(PathBuf),
        Disk { path: PathBuf, source: io::Error },
    }
}

implements! {
    Clone + Debug + Default + Eq: FetchProgress;
    Clone + Debug + DeserializeOwned + Display + Eq + Serialize: ShareTicket;
    Clone + Debug + DeserializeOwned + Eq + Serialize: Entry Kind Listing;
    Clone + Debug + Eq: Fetched;
    Clone + Eq + Error: ListingError;
    Debug: Packed;
    Error: FetchError PackError StagingError;
}

parsed! { ShareTicket: TicketError }

const _: usize = ENTRIES_MAX;
const _: usize = LISTING_BYTES_MAX;

const _: fn(&[u8]) -> Result<Listing, ListingError> = Listing::decode;
const _: fn(&Listing) -> Result<Vec<u8>, ListingError> = Listing::encode;
const _: fn(&[u8]) -> BlobHash = Listing::hash;
const _: fn(&Listing) -> u64 = Listing::bytes;
const _: fn(&Listing) -> usize = Listing::files;
const _: fn(&Listing) -> bool = Listing::is_folder;

const _: fn(&Path, &str) -> Result<Packed, PackError> = Packed::look;
const _: fn(&Packed) -> u64 = Packed::bytes;
const _: fn(&Packed) -> usize = Packed::files;
const _: fn(Packed, Option<Part>) -> Result<Vec<u8>, ListingError> = Packed::listing;
const _: fn(&Packed) -> String = Packed::name;

const _: fn(anyhow::Error) -> FetchError = FetchError::from;
const _: fn(ListingError) -> FetchError = FetchError::from;
const _: fn(StagingError) -> FetchError = FetchError::from;
const _: fn(ListingError) -> PackError = PackError::from;

async fn upload(client: &Client, packed: &Packed) -> Result<BlobView, ClientError> {
    client.upload(packed.content()).await
}

async fn download(ticket: &ShareTicket, target: &Path) -> Result<Fetched, FetchError> {
    let (progress, _) = watch::channel(FetchProgress::default());
    fetch(ticket, Some(target), false, &progress).await
}
