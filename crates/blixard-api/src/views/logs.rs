//! Stored log lines of a node and its guests.

use std::collections::BTreeMap;

use blixard_core::{NodeId, UnixMs, VmName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Importance of a log line, the lowest first.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, JsonSchema, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Single steps, for developers.
    Trace,
    /// Details that help to find a fault.
    Debug,
    /// Normal operation, and all output of guests.
    Info,
    /// A problem that the node works around.
    Warn,
    /// A failure.
    Error,
}

impl LogLevel {
    /// All levels, the lowest first.
    pub const ALL: [Self; 5] = [
        Self::Trace,
        Self::Debug,
        Self::Info,
        Self::Warn,
        Self::Error,
    ];

    /// Name of the level.
    pub fn word(self) -> &'static str {
        match self {
            Self::Trace => "trace",
            Self::Debug => "debug",
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
        }
    }
}

/// Line of a node's log, or of a guest's console.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct LogLine {
    /// Position in the node's log. Numbers rise from line to line, with gaps.
    pub number: u64,
    /// Time by the node's clock.
    pub at: UnixMs,
    /// Importance of the line.
    pub level: LogLevel,
    /// Name of the vm whose guest wrote the line; `null` for a line of the node.
    pub guest: Option<VmName>,
    /// Text of the line. That of a guest may contain control characters.
    pub message: String,
    /// Named values of the line, such as `vm` or `error`.
    pub fields: BTreeMap<String, String>,
}

/// Selects log lines of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, JsonSchema, Deserialize)]
#[non_exhaustive]
pub struct LogSearch {
    /// Only lines with a higher number: the `next` of the previous page.
    #[serde(default)]
    pub after: u64,
    /// Only lines from this time on, by the node's clock.
    pub since: Option<UnixMs>,
    /// Only lines of this level or a higher one.
    pub level: Option<LogLevel>,
    /// Only lines from the guest of this vm, or about the vm.
    pub vm: Option<VmName>,
    /// Only lines whose message, or one of whose fields as `name=value`, contains this text. Case matters only if the
    /// text has a capital letter.
    pub text: Option<String>,
    /// True to wait some seconds for a line if there is none yet.
    #[serde(default)]
    pub wait: bool,
}

/// Part of a node's log.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct LogPage {
    /// Number of the node.
    pub node: NodeId,
    /// Time by the node's clock.
    pub now: UnixMs,
    /// Matching lines, oldest first. A page may be empty although later ones are not.
    pub lines: Vec<LogLine>,
    /// Value of `after` for the next page.
    pub next: u64,
    /// Number of the node's newest line. The search has reached the end when `next` equals it.
    pub newest: u64,
}
