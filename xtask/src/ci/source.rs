//! Identifies the source tree that a step has checked.

use crate::process;
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::process::Command;

/// A commit with the changes that are not committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Source {
    /// Short id of the commit. A tree without git history, such as an archive, has none.
    pub(super) commit: Option<String>,
    /// Hash of the changes, if there are any.
    pub(super) changes: Option<u64>,
}

impl Source {
    pub(super) fn of(root: &Path) -> Self {
        Self::from_git(root).unwrap_or(Self {
            commit: None,
            changes: None,
        })
    }

    fn from_git(root: &Path) -> Result<Self> {
        let git = |arguments: &[&str]| {
            process::output(Command::new("git").args(arguments).current_dir(root))
        };
        let commit = String::from_utf8(git(&["rev-parse", "--short=10", "HEAD"])?)?
            .trim()
            .to_owned();

        let mut changes = git(&["diff", "--binary", "HEAD"])?;
        let untracked =
            String::from_utf8(git(&["ls-files", "-z", "--others", "--exclude-standard"])?)?;
        for path in untracked.split_terminator('\0') {
            changes.extend(path.as_bytes());
            // A link to a folder, or to nothing, counts by its name.
            changes.extend(std::fs::read(root.join(path)).unwrap_or_default());
        }
        let mut hasher = DefaultHasher::new();
        changes.hash(&mut hasher);
        Ok(Self {
            commit: Some(commit),
            changes: (!changes.is_empty()).then(|| hasher.finish()),
        })
    }

    /// Returns true if both trees are known to have the same content.
    pub(super) fn is_same_as(&self, other: &Self) -> bool {
        self.commit.is_some() && self == other
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.commit, self.changes) {
            (None, _) => f.pad("an unknown commit"),
            (Some(commit), None) => f.pad(commit),
            (Some(commit), Some(_)) => f.pad(&format!("{commit} with changes")),
        }
    }
}
