//! Carries out the work of a node on disks: [`points`] and [`replicas`].
//!
//! This crate is a part of `blixard-node`, which re-exports the items that other programs may rely on.
#![allow(missing_docs)]

pub mod points;
pub mod replicas;
