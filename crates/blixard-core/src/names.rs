//! Names that users choose, and the patterns of other text that they enter.

/// Pattern of a word or line of text: no control characters, which could move a terminal's cursor, and not empty.
pub const TEXT_PATTERN: &str = r"^[^\u0000-\u001f\u007f-\u009f]+$";
/// Like [`TEXT_PATTERN`], but also matches empty text.
pub const LINE_PATTERN: &str = r"^[^\u0000-\u001f\u007f-\u009f]*$";
/// Like [`TEXT_PATTERN`], for the key of a label, which ends at the first `=`.
pub const LABEL_KEY_PATTERN: &str = r"^[^=\u0000-\u001f\u007f-\u009f]+$";

/// Error for a name in a form that is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{text:?} is not {what}: use 1 to {max} of {allowed}, beginning and ending with a letter or digit"
)]
pub struct NameError {
    pub(crate) what: &'static str,
    pub(crate) max: usize,
    pub(crate) allowed: &'static str,
    pub(crate) text: String,
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident, $what:literal, $max:literal, $allowed:expr) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
        #[serde(transparent)]
        pub struct $name(String);

        impl $name {
            /// Returns the name as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(&self.0)
            }
        }

        impl std::str::FromStr for $name {
            type Err = $crate::NameError;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                let allowed: fn(char) -> bool = $allowed;
                let edge = |c: Option<char>| c.is_some_and(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
                let good = text.len() <= $max
                    && text.chars().all(allowed)
                    && edge(text.chars().next())
                    && edge(text.chars().next_back());
                if good { Ok(Self(text.to_owned())) } else {
                    Err($crate::NameError {
                        what: $what,
                        max: $max,
                        allowed: if allowed('.') { "a-z, 0-9, '.', '_' and '-'" } else { "a-z, 0-9 and '-'" },
                        text: text.chars().take(80).collect(),
                    })
                }
            }
        }

        impl schemars::JsonSchema for $name {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                let allowed: fn(char) -> bool = $allowed;
                let inner = if allowed('.') { "a-z0-9._-" } else { "a-z0-9-" };
                let pattern = format!("^[a-z0-9]([{inner}]*[a-z0-9])?$");
                schemars::json_schema!({ "type": "string", "pattern": pattern, "maxLength": $max })
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}
pub(crate) use name_type;

name_type!(
    /// Name of a target for backups: lower-case letters, digits and `-`, at most 63.
    TargetName, "a target name", 63, |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-'
);
name_type!(
    /// Name of a volume: lower-case letters, digits and `-`. It has at most 36, like the serial number of a disk.
    VolumeName, "a volume name", 36, |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-'
);
name_type!(
    /// Name of a LAN: lower-case letters, digits and `-`, at most 32.
    LanName, "a network name", 32, |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-'
);
