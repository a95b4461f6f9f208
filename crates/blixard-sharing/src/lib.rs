//! Data that a node exchanges without a leader: [`documents`] of keys and values on every node, and [`shares`] of files
//! for the holders of a ticket.
//!
//! This crate is a part of `blixard-node`, which re-exports the items that other programs may rely on.

#[doc(hidden)]
pub mod decoders;
pub mod documents;
pub mod shares;
