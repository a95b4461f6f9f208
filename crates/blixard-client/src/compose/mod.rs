//! Translates Compose files into definitions of VMs and volumes. It talks to no cluster and to no registry.
//!
//! ```text
//! yaml.rs, dotenv.rs         text  ->  trees with the line of each value, and variables
//! interpolation.rs           replaces ${VARIABLES} in each tree
//! extends.rs, merge.rs       trees ->  one tree, in model.rs
//! keys.rs and the rest       tree  ->  a definition for each service
//! ```
//!
//! Each key of a file is translated, refused, or ignored with a note. The translation continues after a refusal, so that
//! the user sees all of them at once. No message quotes a value that has a variable in it, because that may be a secret.

mod aliases;
mod config_files;
pub(crate) mod decoders;
mod dependencies;
mod dotenv;
mod environment;
mod extends;
mod extension;
mod files;
mod findings;
mod health;
mod interpolation;
mod keys;
mod merge;
mod model;
mod mounts;
mod names;
mod networks;
mod ports;
mod reader;
mod resources;
mod service;
mod stack;
mod tree;
mod values;
mod volumes;
mod yaml;

pub(crate) use files::{Disk, override_beside, usual_file_in};
pub use model::ComposeOptions;
pub(crate) use model::Source;
pub(crate) use names::volume_for_path;
pub(crate) use service::{Dependency, Service};
pub(crate) use stack::{Stack, translate};
pub(crate) use volumes::Volume;
pub(crate) use yaml::has_services;

#[cfg(test)]
mod tests;
