//! The CPU model of a guest, and what happens to the guest when its host shuts down.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;

use super::text::{Text, one_of, shortened};

pub(super) const PATTERN: &str = "^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$";
const CHARS_MAX: usize = 64;
const HOST: &str = "host";
const CLUSTER: &str = "cluster";

/// `host`, `cluster`, or the name of one of QEMU's CPU models.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CpuModel(String);

/// Fate of a guest whose host shuts down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, JsonSchema)]
#[schemars(rename_all = "lowercase")]
#[non_exhaustive]
pub enum OnHostShutdown {
    /// It shuts down, and boots with its host.
    #[default]
    Shutdown,
    /// Its memory is saved, and it continues when its host is back.
    Suspend,
}

impl CpuModel {
    /// Returns QEMU's name, unless the model depends on the hosts.
    pub fn name(&self) -> Option<&str> {
        Some(self.0.as_str()).filter(|name| ![HOST, CLUSTER].contains(name))
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.0 == CLUSTER
    }
}

impl FromStr for CpuModel {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_name = text.len() <= CHARS_MAX
            && text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
        let word = [HOST, CLUSTER]
            .into_iter()
            .find(|word| word.eq_ignore_ascii_case(text));
        is_name
            .then(|| Self(word.unwrap_or(text).to_owned()))
            .ok_or_else(|| format!("{:?} is not {}", shortened(text), Self::EXPECTED))
    }
}

impl fmt::Display for CpuModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl Text for CpuModel {
    const EXPECTED: &str = "host, cluster, or a model of `qemu-system-x86_64 -cpu help`";

    fn parse(text: &str) -> Result<Self, String> {
        text.parse()
    }

    fn text(&self) -> String {
        self.0.clone()
    }
}

impl FromStr for OnHostShutdown {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        one_of([Self::Shutdown, Self::Suspend], text)
    }
}

impl fmt::Display for OnHostShutdown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(if *self == Self::Suspend {
            "suspend"
        } else {
            "shutdown"
        })
    }
}

impl Text for OnHostShutdown {
    const EXPECTED: &str = "shutdown or suspend";

    fn parse(text: &str) -> Result<Self, String> {
        text.parse()
    }

    fn text(&self) -> String {
        self.to_string()
    }
}
