//! Architectures of processors. An image is built for one, and a node runs the guests of one.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Instruction set of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Architecture {
    /// x86-64, the only one below feature level 4.
    #[default]
    #[serde(alias = "x86_64", alias = "x86-64")]
    Amd64,
    /// ARM64.
    #[serde(alias = "aarch64")]
    Arm64,
}

impl Architecture {
    /// That of the processor which runs this program.
    pub const NATIVE: Self = if cfg!(target_arch = "aarch64") {
        Self::Arm64
    } else {
        Self::Amd64
    };

    /// Returns true for x86-64, the default, which serialized records omit.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns true for ARM64.
    pub fn is_arm(self) -> bool {
        self == Self::Arm64
    }

    /// Returns the name that Linux and QEMU have for it.
    pub fn linux_name(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }
}

impl fmt::Display for Architecture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        })
    }
}

impl FromStr for Architecture {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "amd64" | "x86_64" | "x86-64" => Ok(Self::Amd64),
            "arm64" | "aarch64" => Ok(Self::Arm64),
            _ => Err("expected amd64 or arm64".to_owned()),
        }
    }
}
