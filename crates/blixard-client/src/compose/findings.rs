//! Refusals and notes about a Compose file, each with its line.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use crate::text::clean;

/// Most refusals, and most notes, that are kept. A file with more is not meant for Blixard.
const FINDINGS_MAX: usize = 500;
/// Longest piece of a file that a message repeats.
const QUOTED_CHARS_MAX: usize = 80;

/// A file that was read.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Origin {
    /// Name of the file in messages.
    pub(super) name: String,
    /// Folder in which the relative paths of the file start.
    pub(super) folder: PathBuf,
}

/// A line of a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) origin: Arc<Origin>,
    pub(super) line: usize,
}

impl Position {
    /// Returns the first line of a file.
    pub(super) fn start_of(name: &str, folder: PathBuf) -> Self {
        let name = clean(name);
        Self {
            origin: Arc::new(Origin { name, folder }),
            line: 1,
        }
    }

    pub(super) fn at_line(&self, line: usize) -> Self {
        let origin = self.origin.clone();
        Self { origin, line }
    }

    pub(super) fn finding(&self, text: impl ToString) -> Finding {
        Finding {
            position: self.clone(),
            text: text.to_string(),
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.origin.name, self.line)
    }
}

/// A refusal or a note.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("{position}: {text}")]
pub(super) struct Finding {
    position: Position,
    text: String,
}

/// Result of the translation of one value.
pub(super) type Translated<T = ()> = Result<T, Finding>;

/// All findings, in the order of their lines. A line that several services share through an anchor appears once.
#[derive(Debug, Default)]
pub(super) struct Findings {
    refusals: BTreeSet<Finding>,
    notes: BTreeSet<Finding>,
}

impl Findings {
    pub(super) fn refuse(&mut self, refusal: Finding) {
        if self.refusals.len() < FINDINGS_MAX {
            self.refusals.insert(refusal);
        }
    }

    /// Records the refusal of a result, so that the caller can continue with the next value.
    pub(super) fn keep<T>(&mut self, result: Translated<T>) -> Option<T> {
        result.map_err(|refusal| self.refuse(refusal)).ok()
    }

    pub(super) fn note(&mut self, note: Finding) {
        if self.notes.len() < FINDINGS_MAX {
            self.notes.insert(note);
        }
    }

    /// Returns the notes, or the refusals if there are any.
    pub(super) fn into_result(self) -> Result<Vec<String>, Vec<String>> {
        if self.refusals.is_empty() {
            return Ok(self.notes.iter().map(Finding::to_string).collect());
        }
        Err(self.refusals.iter().map(Finding::to_string).collect())
    }
}

/// Returns a piece of a file for a message.
pub(super) fn quoted(text: &str) -> String {
    format!("`{}`", clean(&format!("{text:.QUOTED_CHARS_MAX$}")))
}
