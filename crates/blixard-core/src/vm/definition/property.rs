//! One property of a definition, and the time at which its change takes effect.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::BlobHash;

/// Time at which a change of a property takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Applies {
    /// At once.
    Now,
    /// At the next start of the guest.
    NextStart,
    /// Only at the first boot of the guest.
    FirstBoot,
    /// Only when the scheduler places the VM.
    NextPlacement,
    /// Never: the change needs a new VM.
    Never,
    /// A time that only a newer release knows.
    #[serde(other)]
    Unknown,
}

impl fmt::Display for Applies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Now => "now",
            Self::NextStart => "at the next start",
            Self::FirstBoot => "at a first boot only",
            Self::NextPlacement => "at the next placement",
            Self::Never => "never",
            Self::Unknown => "later",
        })
    }
}

/// Property of a definition in a normalized form: two values that mean the same have equal `items`.
pub(super) struct Property {
    pub(super) path: &'static str,
    pub(super) applies: Applies,
    pub(super) items: Vec<String>,
    /// Text for people, in place of the items.
    summary: Option<String>,
}

impl Property {
    pub(super) fn new(
        path: &'static str,
        applies: Applies,
        items: impl IntoIterator<Item = impl ToString>,
    ) -> Self {
        Self {
            path,
            applies,
            items: items.into_iter().map(|item| item.to_string()).collect(),
            summary: None,
        }
    }

    /// Shows a count and a hash in place of a value that is long or secret.
    pub(super) fn summarized(self, count: usize, unit: &str) -> Self {
        let hash = BlobHash(*blake3::hash(self.items.join("\n").as_bytes()).as_bytes());
        let plural = if count == 1 { "" } else { "s" };
        Self {
            summary: Some(format!("{count} {unit}{plural} ({})", hash.short())),
            ..self
        }
    }

    pub(super) fn text(self) -> String {
        match self.summary {
            _ if self.items.is_empty() => "none".to_owned(),
            Some(summary) => summary,
            None => self.items.join(", "),
        }
    }
}
