//! Runs the VMs that the cluster has placed on this host.
//!
//! The [`agent`] compares the replicated state with the host, and acts on the differences. It gets images by
//! [`transfers`], serves incomplete ones from [`lazy`] disks over [`nbd`], connects guests to their [`network`], and gives the disks
//! of deleted VMs to the [`trash`].
//!
//! This crate is a part of `blixard-node`, which re-exports the items that other programs may rely on.

pub mod agent;
pub mod lazy;
pub mod login_authority;
pub mod nbd;
pub mod network;
pub mod pools;
#[doc(hidden)]
pub mod stamps;
#[doc(hidden)]
#[allow(clippy::unwrap_used)]
pub mod testing;
pub mod transfers;
pub mod trash;
