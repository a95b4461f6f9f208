//! The development tasks, as a library for the benchmarks and for the tests of `tidy`.
//!
//! This crate works on the workspace from outside: it runs programs, reads the source tree, and writes below `target/`.
//! It does not depend on any crate of the product, so it builds in seconds on a new machine.

// The tasks run in a terminal and print their progress there.
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::path::{Path, PathBuf};

mod backports;
mod cache;
pub mod ci;
pub mod cluster;
pub mod cross;
pub mod demo;
pub mod dist;
pub mod distribution;
pub mod fuzz;
pub mod grafana;
pub mod guest;
pub mod interrupt;
pub mod mirror;
mod npm;
pub mod pages;
pub mod pictures;
pub mod process;
pub mod qemus;
mod releases;
pub mod scenarios;
pub mod schema;
mod scripts;
pub mod service;
pub mod setup;
pub mod sim;
pub mod site;
mod suite;
pub mod tidy;
mod upgrade;

/// Returns the root of the workspace that this program was built from.
pub fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("xtask lies one level below the workspace")
        .to_path_buf()
}
