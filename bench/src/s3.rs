//! An S3 server as the target of a cluster's backups.

use std::fs;
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use blixard_lab::KillOnDrop;

use xtask::cluster::Cluster;
use xtask::process;

/// Starts a server with a command that runs rclone, and adds it as a target.
pub(super) fn add_target(
    cluster: &mut Cluster,
    mut rclone: Command,
    address: SocketAddr,
) -> Result<KillOnDrop> {
    let folder = cluster.dir().join("s3");
    fs::create_dir_all(folder.join("bucket")).context("create the bucket")?;
    rclone.args(["serve", "s3", "--auth-key", "bench,bench"]);
    rclone.arg(format!("--addr={address}")).arg(&folder);
    let spawned = rclone.stderr(Stdio::null()).spawn();
    let server = KillOnDrop(spawned.context("start rclone")?);

    cluster.wait_for("the S3 server", |cluster| {
        let mut add = cluster.command_to(1, &["backup", "target", "add", "s3", "s3://bucket"]);
        add.args(["--no-encryption", &format!("--endpoint=http://{address}")]);
        add.env("AWS_ACCESS_KEY_ID", "bench");
        add.env("AWS_SECRET_ACCESS_KEY", "bench");
        process::output(&mut add)
    })?;
    Ok(server)
}
