//! The checks of `blixard doctor` that need no running node.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use blixard_api::user::UserState;
use blixard_api::{Checkup, Finding};
use blixard_node::examine_host;

use super::config;
use crate::failure::{Exit, Failure};

/// Runs a guest on this host. Ctrl-C ends the test early, and still removes the guest.
pub(in crate::commands) async fn test_host(
    file: Option<PathBuf>,
    data_dir: Option<PathBuf>,
) -> anyhow::Result<Checkup> {
    let settings = config::of_this_host(file, data_dir)?;
    let interrupted = crate::support::interrupt::listen()?;
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let flag = is_interrupted.clone();
    let mut test = tokio::task::spawn_blocking(move || examine_host(&settings, Some(&flag)));
    tokio::select! {
        biased;
        () = interrupted => {
            is_interrupted.store(true, Ordering::Relaxed);
            test.await??;
            Err(Failure::new(Exit::Interrupted, "interrupted").into())
        }
        findings = &mut test => Ok(Checkup { node: None, findings: findings?? }),
    }
}

/// Checks this host, after no node has answered with this error.
pub(in crate::commands) async fn check_host(
    file: Option<PathBuf>,
    data_dir: Option<PathBuf>,
    error: anyhow::Error,
) -> anyhow::Result<Checkup> {
    let mut settings = config::of_this_host(file, data_dir.clone())?;
    if !settings.data_dir.exists() && data_dir.is_none() {
        // A node that a user started by hand may have its data in another folder.
        let known = UserState::locate()
            .map(|user| user.nodes())
            .unwrap_or_default();
        let existing = known
            .into_iter()
            .filter_map(|(registry, _)| registry.parent().map(PathBuf::from))
            .find(|dir| dir.exists());
        if let Some(dir) = existing {
            settings.data_dir = dir;
        }
    }

    let advice =
        "`systemctl start blixard` starts it, or `blixard node`; its log says why it ended";
    let mut findings = vec![Finding::failure(
        "node",
        format!("no host answers: {error:#}"),
        advice,
    )];
    findings.extend(
        tokio::task::spawn_blocking(move || examine_host(&settings, None))
            .await
            .context("check this host")??,
    );
    Ok(Checkup {
        node: None,
        findings,
    })
}
