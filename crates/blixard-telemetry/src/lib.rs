//! Tells people and their tools what a node does: its [`logs`] and those of its guests, notifications ([`notify`]), and
//! the [`history`] of its resource usage.
//!
//! This crate is a part of `blixard-node`, which re-exports the items that other programs may rely on.

pub mod history;
pub mod logs;
pub mod notify;
