//! Commands that use this host as a node. A client-only build (without the feature `node`) has `refusals.rs` in place
//! of this module.

mod config;
mod connect;
mod examine;
mod join;
mod node;

use std::ffi::OsString;
use std::process::ExitCode;

pub(super) use config::{Verb as ConfigVerb, as_json as settings, run as show_config};
pub(super) use connect::run as connect;
pub(super) use examine::{check_host, test_host};
pub(super) use join::{JoinArgs, run as join};
pub(super) use node::{NodeArgs, run as run_node};

pub(super) fn guard(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    Ok(blixard_hypervisor::guard::run(arguments))
}

pub(super) fn router(arguments: &[OsString]) -> anyhow::Result<ExitCode> {
    Ok(blixard_router::run(arguments))
}

pub(super) fn proxy(arguments: &[OsString]) -> anyhow::Result<ExitCode> {
    Ok(blixard_proxy::run(arguments))
}

/// Returns the OpenAPI document, which follows from the routes of a node.
pub(super) fn openapi() -> anyhow::Result<serde_json::Value> {
    Ok(blixard_node::api::openapi())
}
