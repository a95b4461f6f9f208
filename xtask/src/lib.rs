//! The development tasks, as a library so that the rules of `tidy` also run in `cargo test`.
//!
//! This crate works on the workspace from outside: it runs programs, reads the source tree, and writes below `target/`.
//! It does not depend on any crate of the product, so it builds in seconds on a new machine.

// The tasks run in a terminal and print their progress there.
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::path::{Path, PathBuf};

mod backports;
pub mod bench;
pub mod ci;
mod cluster;
mod cross;
pub mod demo;
pub mod dist;
pub mod distribution;
pub mod fuzz;
pub mod grafana;
pub mod guest;
mod interrupt;
pub mod lint;
mod mirror;
mod package_cache;
pub mod pages;
pub mod process;
pub mod qemus;
pub mod scenarios;
pub mod schema;
pub mod service;
pub mod setup;
pub mod sim;
pub mod site;
mod suite;
pub mod tidy;
pub mod upgrade;

/// Returns the root of the workspace that this program was built from.
pub fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("xtask lies one level below the workspace")
        .to_path_buf()
}
