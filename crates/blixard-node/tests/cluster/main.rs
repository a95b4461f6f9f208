//! Clusters of real nodes in one process, with real iroh connections on loopback, real files, and the fake driver.
#![allow(clippy::unwrap_used)]

mod audit;
mod batches;
mod bench;
mod cache;
mod catalogs;
mod changes;
mod client_library;
mod consensus;
mod discovery;
mod disks;
mod documents;
mod feed;
mod hostile;
mod idle;
mod images;
mod joining;
mod lazy;
mod prefetch;
mod projects;
mod recovery;
mod requests;
mod roles;
mod transfers;
mod vms;
