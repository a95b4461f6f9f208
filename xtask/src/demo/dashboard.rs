//! Starts the web dashboard of a cluster that the demo leaves running.

use super::steps::FIRST_NODE;
use crate::cluster::Cluster;
use anyhow::{Context, Result};
use std::fs::{self, File};
use std::os::unix::process::CommandExt;

/// Starts `blixard ui`, and returns its link. The process ends with the cluster, which finds it by its `--addr`.
pub(super) fn start(cluster: &mut Cluster) -> Result<String> {
    let path = cluster.dir().join("dashboard.log");
    let log = File::create(&path).context("create the log of the dashboard")?;
    let registry = cluster.registry(FIRST_NODE).display().to_string();
    let mut command = cluster.command_to(FIRST_NODE, &["ui", "--no-open", "--addr", &registry]);
    command
        .stdout(log.try_clone().context("open the log of the dashboard")?)
        .stderr(log)
        .process_group(0);
    command.spawn().context("start `blixard ui`")?;
    cluster.wait_for("the link of the dashboard", |_| {
        let text = fs::read_to_string(&path).context("read the log of the dashboard")?;
        let link = text
            .split_inclusive('\n')
            .find(|line| line.starts_with("http://"));
        Ok(link
            .and_then(|line| line.strip_suffix('\n'))
            .with_context(|| format!("it printed {text:?}"))?
            .to_owned())
    })
}
