//! Flags that describe a bucket or folder with backups, and the file with its key.

use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_core::BackupTarget;
use clap::Args;

use crate::failure::Failure;

const BUCKET_SCHEME: &str = "s3://";
/// Length of a file with a key or with certificates. One key with its comments takes 200 bytes.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Flags for the access to a location.
#[derive(Debug, Args)]
pub(in crate::commands) struct Access {
    /// Use the S3 server at this URL. Default: AWS_ENDPOINT_URL, else Amazon's.
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Use this region of the S3 server. Default: AWS_REGION, else us-east-1.
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
    /// Put the name of the bucket into the host name of the server, for servers that need that.
    #[arg(long)]
    virtual_host: bool,
    /// Trust only the certificates in this PEM file: the certificate of the S3 server, or of its certificate authority.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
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
        self.describes_server() || self.key_file.is_some()
    }

    fn describes_server(&self) -> bool {
        self.endpoint.is_some()
            || self.region.is_some()
            || self.virtual_host
            || self.ca_file.is_some()
    }

    /// Returns the target for a location, with credentials from the environment and without a key.
    pub(super) fn target(&self, location: &str) -> anyhow::Result<BackupTarget> {
        let bucket = location
            .split_at_checked(BUCKET_SCHEME.len())
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case(BUCKET_SCHEME));
        let Some((_, bucket)) = bucket else {
            if location.contains("://") || self.describes_server() {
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
        target.virtual_host = self.virtual_host;
        target.certificates = self.ca_file.as_deref().map(read_certificates).transpose()?;
        target.access_key_id = variable(&["AWS_ACCESS_KEY_ID"]);
        target.secret_access_key = variable(&["AWS_SECRET_ACCESS_KEY"]);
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

/// Reads the beginning of a file. A file that is not text counts as empty.
fn read_text(path: &Path) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.with_context(|| format!("read {}", path.display()))?;
    Ok(blixard_runtime::text::decode_text(&bytes).unwrap_or_default())
}

/// Reads the certificates of a PEM file. The file of a server may have its private key too, which must stay here.
pub(in crate::commands) fn read_certificates(path: &Path) -> anyhow::Result<String> {
    let mut certificates = String::new();
    let mut is_inside = false;
    for line in blixard_runtime::text::with_line_feeds(&read_text(path)?)
        .lines()
        .map(str::trim)
    {
        is_inside |= line == "-----BEGIN CERTIFICATE-----";
        if is_inside {
            certificates += line;
            certificates.push('\n');
        }
        is_inside &= !line.starts_with("-----END");
    }
    if certificates.is_empty() {
        let failure = Failure::usage(format!("{} has no certificate in PEM", path.display()));
        bail!(failure.next_step("`openssl x509 -inform der -in FILE` converts a binary one"));
    }
    Ok(certificates)
}

pub(super) fn read_key(path: &Path) -> anyhow::Result<String> {
    if is_key(path) {
        bail!(Failure::usage(
            "--key-file takes the name of a file, not the key itself"
        ));
    }
    let key = blixard_repository::key_in(&read_text(path)?);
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

/// Returns true if a path names no file yet, and may name a key file.
pub(super) fn is_free_for_key(path: &Path) -> bool {
    !is_key(path) && !path.exists()
}

/// Creates a key file that only its owner can read.
pub(super) fn write_key_file(path: &Path, content: &str) -> anyhow::Result<()> {
    write_private(path, content).with_context(|| format!("create the key file {}", path.display()))
}

fn write_private(path: &Path, content: &str) -> std::io::Result<()> {
    let mut file = std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(content.as_bytes())?;
    file.sync_all()
}
