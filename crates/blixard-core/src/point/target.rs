//! Targets: the folders and buckets that store backups.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cluster::FeatureLevel;
use crate::limits::{self, BYTES_PER_S_MIN, Checked, TARGET_TEXT_BYTES_MAX};
use crate::vm::{HOURS_PATTERN, Hours};
use crate::{Rejection, State, TargetName, UnixMs};

/// Length of the certificates of a target. One takes up to 2 KiB.
const CERTIFICATES_BYTES_MAX: usize = 16 << 10;

/// Location of backups, with the secrets for access to it. Of those, the API returns only the key, to an admin.
#[derive(Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupTarget {
    /// `s3://BUCKET[/PATH]`, or the absolute path of a folder that all nodes mount.
    pub location: String,
    /// URL of the S3 server. Without a value, it is Amazon's server of the region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Region of the bucket. Without a value, it is `us-east-1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Id of the access key of a bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key_id: Option<String>,
    /// Secret of that access key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_access_key: Option<String>,
    /// Identity of `age` that encrypts the backups. Without a value, they are not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// True if the server needs the name of the bucket in the host name. From feature level 4 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub virtual_host: bool,
    /// Certificates in PEM that replace the host's authorities: that of the server, or of its authority. From feature
    /// level 4 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificates: Option<String>,
}

impl BackupTarget {
    /// Creates a target without credentials and without encryption.
    pub fn new(location: impl Into<String>) -> Self {
        let location = location.into();
        Self {
            location,
            endpoint: None,
            region: None,
            access_key_id: None,
            secret_access_key: None,
            key: None,
            virtual_host: false,
            certificates: None,
        }
    }

    /// Returns true if it has a value that only a bucket can have.
    pub fn describes_server(&self) -> bool {
        self.endpoint.is_some()
            || self.region.is_some()
            || self.virtual_host
            || self.certificates.is_some()
    }

    /// Returns the lowest feature level whose releases can read the target.
    pub(crate) fn level(&self) -> FeatureLevel {
        if self.virtual_host || self.certificates.is_some() {
            return FeatureLevel::FOURTH;
        }
        FeatureLevel::THIRD
    }

    /// Checks the form of all values. The errors repeat none of them.
    ///
    /// # Errors
    /// When a value is empty, too long, or has a control character.
    pub fn check(&self) -> Checked {
        let certificates = self.certificates.as_deref().unwrap_or_default();
        limits::at_most(
            "bytes in the certificates",
            certificates.len(),
            CERTIFICATES_BYTES_MAX,
        )?;
        let values = [
            ("the location", Some(&self.location)),
            ("the endpoint", self.endpoint.as_ref()),
            ("the region", self.region.as_ref()),
            ("the id of the access key", self.access_key_id.as_ref()),
            ("the secret access key", self.secret_access_key.as_ref()),
            ("the key", self.key.as_ref()),
        ];
        for (what, value) in values {
            if let Some(value) = value {
                limits::text(what, value, TARGET_TEXT_BYTES_MAX)?;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for BackupTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupTarget")
            .field("location", &self.location)
            .finish_non_exhaustive()
    }
}

/// Rate limit of a target. It applies to each node separately, and only to writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TargetLimit {
    /// Most bytes that a node writes to the target in a second.
    #[schemars(range(min = BYTES_PER_S_MIN))]
    pub bytes_per_s: u64,
    /// Hours in which the limit applies, such as `08:00-23:00` in UTC or `22:00-06:00 Europe/Berlin`. Without a value,
    /// it always applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>", regex(pattern = HOURS_PATTERN))]
    pub hours: Option<Hours>,
}

impl TargetLimit {
    /// Creates a limit.
    pub fn new(bytes_per_s: u64, hours: Option<Hours>) -> Self {
        Self { bytes_per_s, hours }
    }

    /// Returns the rate at a time, or `None` outside of the hours.
    pub fn bytes_per_s_at(self, at: UnixMs) -> Option<u64> {
        match self.hours {
            Some(hours) if !hours.contains(at) => None,
            _ => Some(self.bytes_per_s),
        }
    }
}

impl State {
    /// Returns the rate limit of a target, if it has one.
    pub fn target_limit(&self, name: &TargetName) -> Option<TargetLimit> {
        self.points.limits.get(name).copied()
    }

    /// Returns a target.
    ///
    /// # Errors
    /// When the cluster has none of this name.
    pub fn target(&self, name: &TargetName) -> Result<&BackupTarget, Rejection> {
        self.points
            .targets
            .get(name)
            .ok_or_else(|| Rejection::UnknownTarget(name.clone()))
    }
}
