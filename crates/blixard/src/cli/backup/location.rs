//! Flags that describe a bucket or folder with backups, and the file with its key.

use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_core::BackupTarget;
use clap::Args;

use crate::failure::Failure;

const BUCKET_SCHEME: &str = "s3://";
/// Length of a key file. One key with its comments takes 200 bytes.
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;

/// Flags for the access to a location.
#[derive(Debug, Args)]
pub(in crate::cli) struct Access {
    /// Use the S3 server at this URL. Default: AWS_ENDPOINT_URL, else Amazon's.
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Use this region of the S3 server. Default: AWS_REGION, else us-east-1.
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
    /// Use the key in this file.
    #[arg(long, value_name = "FILE")]
    pub(super) key_file: Option<PathBuf>,
}

/// Returns the first of some variables that has a value.
fn variable(names: &[&str]) -> Option<String> {
    names
        .iter()
        .filter_map(|name| std::env::var(name).ok())
        .map(|value| value.trim().to_owned())
        .find(|value| !value.is_empty())
}

impl Access {
    pub(super) fn is_given(&self) -> bool {
        self.endpoint.is_some() || self.region.is_some() || self.key_file.is_some()
    }

    /// Returns the target for a location, with credentials from the environment and without a key.
    pub(super) fn target(&self, location: &str) -> anyhow::Result<BackupTarget> {
        let bucket = location
            .split_at_checked(BUCKET_SCHEME.len())
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case(BUCKET_SCHEME));
        let Some((_, bucket)) = bucket else {
            if location.contains("://") || self.endpoint.is_some() || self.region.is_some() {
                bail!(Failure::usage(
                    "a bucket is named as s3://BUCKET/PATH, and its server with --endpoint"
                ));
            }
            return Ok(BackupTarget::new(location));
        };
        // Each list of targets shows the location.
        if bucket
            .split('/')
            .next()
            .is_some_and(|name| name.contains(['@', ':']))
        {
            bail!(Failure::usage(
                "s3:// is followed by the name of a bucket, without a server or credentials"
            ));
        }

        let mut target =
            BackupTarget::new(format!("{BUCKET_SCHEME}{}", bucket.trim_end_matches('/')));
        target.endpoint = self
            .endpoint
            .clone()
            .or_else(|| variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]));
        target.region = self
            .region
            .clone()
            .or_else(|| variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]));
        (target.access_key_id, target.secret_access_key) = (
            variable(&["AWS_ACCESS_KEY_ID"]),
            variable(&["AWS_SECRET_ACCESS_KEY"]),
        );
        if target.access_key_id.is_none() || target.secret_access_key.is_none() {
            bail!(
                Failure::usage("a bucket needs credentials")
                    .next_step("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
            );
        }
        if variable(&["AWS_SESSION_TOKEN"]).is_some() {
            let next_step = "use an access key that does not expire, and unset AWS_SESSION_TOKEN";
            bail!(
                Failure::usage("the credentials in the environment are temporary")
                    .next_step(next_step)
            );
        }
        Ok(target)
    }

    /// Returns the target for a location that this host reads itself.
    pub(super) fn local_target(&self, location: &str) -> anyhow::Result<BackupTarget> {
        let mut target = self.target(location)?;
        if !target.location.starts_with(BUCKET_SCHEME) {
            let path = std::path::absolute(location)
                .with_context(|| format!("find the folder {location:?}"))?;
            target.location = path
                .to_str()
                .context("the path of the folder is not UTF-8")?
                .to_owned();
        }
        target.key = self.key_file.as_deref().map(read_key).transpose()?;
        Ok(target)
    }
}

pub(super) fn read_key(path: &Path) -> anyhow::Result<String> {
    if is_key(path) {
        bail!(Failure::usage(
            "--key-file takes the name of a file, not the key itself"
        ));
    }
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(KEY_FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.with_context(|| format!("read {}", path.display()))?;

    let key = blixard_repository::key_in(&blixard_node::decode_text(&bytes).unwrap_or_default());
    Ok(key.map_err(|error| {
        Failure::usage(format!("{} is not a key file: {error}", path.display()))
    })?)
}

/// Returns true if a user has given the key in place of its file. Messages must not repeat it.
fn is_key(path: &Path) -> bool {
    path.to_string_lossy()
        .to_ascii_uppercase()
        .contains("AGE-SECRET-KEY-")
}

/// Creates a key file that only its owner can read, unless it exists. Returns true if it is new.
pub(super) fn create_key(path: &Path) -> anyhow::Result<bool> {
    if is_key(path) || path.exists() {
        return Ok(false);
    }
    let write = || {
        let mut file = std::fs::File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        file.write_all(blixard_repository::new_key_file().as_bytes())?;
        file.sync_all()
    };
    write().with_context(|| format!("create the key file {}", path.display()))?;
    Ok(true)
}
