//! Findings of `blixard doctor`.

use blixard_core::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Severity of a finding.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, JsonSchema, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// No problem.
    Ok,
    /// It works, but may fail or could be better.
    Warning,
    /// It does not work.
    Failure,
}

impl Severity {
    /// Returns the severity as a word.
    pub fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Failure => "failure",
        }
    }
}

/// Result of one check.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct Finding {
    /// Subject of the check, as a stable word: `kvm`, `space`, `udp`, `peer`.
    pub about: String,
    /// The severity.
    pub severity: Severity,
    /// Result in a sentence.
    pub says: String,
    /// Advice on how to solve the problem; missing when there is none.
    pub advice: Option<String>,
}

impl Finding {
    /// Creates a finding without a problem.
    pub fn ok(about: &str, says: impl Into<String>) -> Self {
        Self {
            about: about.to_owned(),
            severity: Severity::Ok,
            says: says.into(),
            advice: None,
        }
    }

    /// Creates a finding about something that works, but may fail or could be better.
    pub fn warning(about: &str, says: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            severity: Severity::Warning,
            advice: Some(advice.into()),
            ..Self::ok(about, says)
        }
    }

    /// Creates a finding about something that does not work.
    pub fn failure(about: &str, says: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            severity: Severity::Failure,
            ..Self::warning(about, says, advice)
        }
    }
}

/// Findings about one node.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct Checkup {
    /// The node; missing when no node answered, and only the host was checked.
    pub node: Option<NodeId>,
    /// The findings.
    pub findings: Vec<Finding>,
}
