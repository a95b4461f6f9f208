//! The health check that a VM gives its container.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::super::rpo::PATTERN;
use super::super::{Rpo, is_default, text};

/// Health check of a workload. A missing value is that of the image's check, or else Docker's default.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct HealthCheck {
    /// Program and arguments that end with code 0 while the workload is healthy. An empty list disables the check.
    #[serde(skip_serializing_if = "is_default")]
    pub command: Option<Vec<String>>,
    /// Time between two checks.
    #[serde(skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(with = "Option<String>", regex(pattern = PATTERN))]
    pub interval: Option<Rpo>,
    /// Time after which a check has failed.
    #[serde(skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(with = "Option<String>", regex(pattern = PATTERN))]
    pub timeout: Option<Rpo>,
    /// Time after the start in which failed checks do not count.
    #[serde(skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(with = "Option<String>", regex(pattern = PATTERN))]
    pub start_period: Option<Rpo>,
    /// Time between two checks until the first one has passed.
    #[serde(skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(with = "Option<String>", regex(pattern = PATTERN))]
    pub start_interval: Option<Rpo>,
    /// Number of consecutive failures after which the workload is unhealthy.
    #[serde(skip_serializing_if = "is_default")]
    pub retries: Option<u32>,
}
