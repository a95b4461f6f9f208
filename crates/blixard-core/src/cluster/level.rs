//! Feature levels. The level of a cluster names the oldest release that can read everything its nodes write.
//!
//! A node writes no command, message or file of a higher level than that of its cluster. So releases can be mixed, and a
//! node can return to its earlier release, until the level rises. The level never falls.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::node::Node;

/// Label with the highest level that a node agrees to. It is a label and not a setting, because every release
/// replicates labels, and accepts them in its configuration.
pub const LEVEL_LABEL: &str = "feature-level";

/// First release of each level, from level 1.
const FIRST_RELEASES: [Release; 5] = [
    Release([0, 1, 0]),
    Release([0, 2, 0]),
    Release([0, 3, 0]),
    Release([0, 4, 0]),
    Release([0, 5, 0]),
];

/// Major, minor and patch number of a release. Later releases are greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release([u64; 3]);

impl Release {
    /// Reads a version such as `0.2.0`, and ignores a suffix such as `-rc.1`. Returns `None` for any other text.
    pub fn of(version: &str) -> Option<Self> {
        let numbers = version
            .split(['-', '+'])
            .next()?
            .split('.')
            .map(|number| number.parse().ok());
        numbers
            .collect::<Option<Vec<u64>>>()?
            .try_into()
            .ok()
            .map(Self)
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}

/// A feature level that this release knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u8")]
pub struct FeatureLevel(u8);

/// Reason why a node keeps its cluster below a level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LevelObstacle {
    /// Its release cannot read the level.
    Version,
    /// Its [`LEVEL_LABEL`] does not allow the level.
    Label,
}

impl FeatureLevel {
    /// Level of release 0.1.0, at which the log of every cluster begins.
    pub const FIRST: Self = Self(1);

    /// Level of release 0.2.0, which brings format 2 of commands and snapshots, and changes of VMs.
    pub const SECOND: Self = Self(2);

    /// Level of release 0.3.0, which brings definitions of VMs.
    pub const THIRD: Self = Self(3);

    /// Level of release 0.4.0, which brings the trash, and keeps more copies through failovers.
    pub const FOURTH: Self = Self(4);

    /// Level of release 0.5.0.
    pub const FIFTH: Self = Self(5);

    /// Highest level that this release can read.
    pub const LATEST: Self = Self(FIRST_RELEASES.len() as u8);

    /// Returns the number of the level, from 1.
    pub fn number(self) -> u8 {
        self.0
    }

    /// Returns the level above this one, if this release knows it.
    pub fn next(self) -> Option<Self> {
        Self::try_from(self.0 + 1).ok()
    }

    /// Returns the oldest release that can read this level.
    pub fn first_release(self) -> Release {
        FIRST_RELEASES[usize::from(self.0) - 1]
    }

    /// Returns true if a node of this version can read the level.
    pub fn is_readable_by(self, version: &str) -> bool {
        // Release 0.1.0 accepts any text as a version.
        self == Self::FIRST
            || Release::of(version).is_some_and(|release| release >= self.first_release())
    }

    /// Returns the reason why a node with this version and these labels prevents a rise to this level. A label that is
    /// not a number prevents every rise, because a rise cannot be undone.
    pub fn obstacle(
        self,
        version: &str,
        labels: &BTreeMap<String, String>,
    ) -> Option<LevelObstacle> {
        if !self.is_readable_by(version) {
            return Some(LevelObstacle::Version);
        }
        let is_allowed = labels
            .get(LEVEL_LABEL)?
            .trim()
            .parse()
            .is_ok_and(|max: u64| max >= self.0.into());
        (!is_allowed).then_some(LevelObstacle::Label)
    }

    /// Returns the first of these nodes that prevents a rise to this level.
    pub(crate) fn held_back_by<'a>(
        self,
        mut nodes: impl Iterator<Item = &'a Node>,
    ) -> Option<&'a Node> {
        nodes.find(|node| self.obstacle(&node.version, &node.labels).is_some())
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

impl TryFrom<u8> for FeatureLevel {
    type Error = String;

    fn try_from(number: u8) -> Result<Self, String> {
        let is_known = (Self::FIRST.0..=Self::LATEST.0).contains(&number);
        is_known
            .then_some(Self(number))
            .ok_or_else(|| format!("unknown feature level {number}"))
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
