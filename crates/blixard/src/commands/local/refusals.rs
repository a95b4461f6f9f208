//! Replaces the module `local` in a client-only build: each command that needs the code of a node fails with advice.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use blixard_api::{Checkup, Client};
use clap::{Args, Subcommand};

use crate::failure::Failure;

const HOST_ADVICE: &str = "run the command on a Linux host with the whole program";

/// Arguments of a command that only a host has.
#[derive(Debug, Args)]
pub(super) struct Unused {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

pub(super) type NodeArgs = Unused;
pub(super) type JoinArgs = Unused;

/// Commands of `blixard config`.
#[derive(Debug, Subcommand)]
pub(super) enum ConfigVerb {
    /// Show the settings that `blixard node` would start with. Only a host has this command.
    Show(Unused),
}

fn refuse<T>(missing: &str, next_step: &str) -> anyhow::Result<T> {
    let failure = Failure::usage(format!("this program is a client, which has no {missing}"));
    Err(failure.next_step(next_step).into())
}

pub(super) async fn run_node(_: NodeArgs) -> anyhow::Result<()> {
    refuse(
        "node",
        "`blixard host init USER@HOST --release DIR` starts one on a Linux host",
    )
}

pub(super) async fn join(_: JoinArgs) -> anyhow::Result<()> {
    refuse(
        "node",
        "`blixard context add` saves a cluster for this client",
    )
}

pub(super) fn show_config(_: ConfigVerb) -> anyhow::Result<()> {
    refuse("settings of a node", HOST_ADVICE)
}

pub(super) fn settings(
    _: Option<PathBuf>,
    _: Option<PathBuf>,
) -> anyhow::Result<serde_json::Value> {
    refuse("settings of a node", HOST_ADVICE)
}

pub(super) async fn test_host(_: Option<PathBuf>, _: Option<PathBuf>) -> anyhow::Result<Checkup> {
    refuse("hypervisor", HOST_ADVICE)
}

/// Returns `error`, the reason why no node has answered. A client-only build cannot check this host.
pub(super) async fn check_host(
    _: Option<PathBuf>,
    _: Option<PathBuf>,
    error: anyhow::Error,
) -> anyhow::Result<Checkup> {
    Err(error)
}

pub(super) async fn connect(_: &Client) -> anyhow::Result<()> {
    refuse(
        "router",
        "`blixard vm forward` reaches the ports of a guest",
    )
}

pub(super) fn guard(_: Vec<OsString>) -> anyhow::Result<ExitCode> {
    refuse("hypervisor", HOST_ADVICE)
}

pub(super) fn router(_: &[OsString]) -> anyhow::Result<ExitCode> {
    refuse("router", HOST_ADVICE)
}

pub(super) fn proxy(_: &[OsString]) -> anyhow::Result<ExitCode> {
    refuse("proxy", HOST_ADVICE)
}

pub(super) fn openapi() -> anyhow::Result<serde_json::Value> {
    refuse("server of the API", HOST_ADVICE)
}
