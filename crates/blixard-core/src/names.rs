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

/// Checks one name. `max` is its length in bytes.
pub(crate) fn check(
    text: &str,
    what: &'static str,
    max: usize,
    allowed: fn(char) -> bool,
) -> Result<(), NameError> {
    if text.len() <= max
        && text.chars().all(allowed)
        && text.starts_with(is_letter_or_digit)
        && text.ends_with(is_letter_or_digit)
    {
        return Ok(());
    }
    Err(NameError {
        what,
        max,
        allowed: if allowed('.') {
            "a-z, 0-9, '.', '_' and '-'"
        } else {
            "a-z, 0-9 and '-'"
        },
        text: text.chars().take(80).collect(),
    })
}

fn is_letter_or_digit(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit()
}

/// Returns true for the characters of a label in a host name.
pub(crate) fn is_label_char(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-'
}

/// Defines the type of a name, without its parser and its schema.
macro_rules! name_struct {
    ($(#[$doc:meta])* $name:ident) => {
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

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}
pub(crate) use name_struct;

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident, $what:literal, $max:expr, $allowed:expr) => {
        $crate::names::name_struct!($(#[$doc])* $name);

        impl std::str::FromStr for $name {
            type Err = $crate::NameError;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                $crate::names::check(text, $what, $max, $allowed)?;
                Ok(Self(text.to_owned()))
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
    };
}
pub(crate) use name_type;

/// Defines a name that may end with a dot and a project. A name without a dot is in the project `default`.
macro_rules! name_in_project_type {
    ($(#[$doc:meta])* $name:ident, $what:literal, $max:literal) => {
        $crate::names::name_struct!($(#[$doc])* $name);

        impl $name {
            /// Returns the name without its project.
            #[must_use]
            pub fn base(&self) -> Self {
                let base = self.0.split_once('.').map_or(&*self.0, |(base, _)| base);
                Self(base.to_owned())
            }

            /// Returns the project of the name.
            pub fn project(&self) -> &str {
                $crate::ProjectName::of_name(&self.0)
            }

            /// Returns true if the name ends with its project. Releases before 0.4.0 cannot read such a name.
            pub fn is_qualified(&self) -> bool {
                self.0.contains('.')
            }

            /// Returns the name as it is meant in a project. A name that ends with a project stays as it is.
            #[must_use]
            pub fn in_project(&self, project: &$crate::ProjectName) -> Self {
                if self.is_qualified() || project.is_default() {
                    return self.clone();
                }
                Self(format!("{self}.{project}"))
            }

            /// Returns the project of the name as a value of its own.
            pub fn project_name(&self) -> $crate::ProjectName {
                self.project().parse().expect("the parser has checked the project")
            }
        }

        impl std::str::FromStr for $name {
            type Err = $crate::NameError;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                let base = match text.split_once('.') {
                    // The VM `web` has no second name `web.default`.
                    Some((base, project)) if project.parse().is_ok_and(|project: $crate::ProjectName| !project.is_default()) => base,
                    _ => text,
                };
                $crate::names::check(base, $what, $max, $crate::names::is_label_char)?;
                Ok(Self(text.to_owned()))
            }
        }

        impl schemars::JsonSchema for $name {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                let label = |max: usize| format!("[a-z0-9]([a-z0-9-]{{0,{}}}[a-z0-9])?", max - 2);
                let pattern = format!("^{}(\\.{})?$", label($max), label($crate::names::PROJECT_CHARS_MAX));
                let length = $max + 1 + $crate::names::PROJECT_CHARS_MAX;
                schemars::json_schema!({ "type": "string", "pattern": pattern, "maxLength": length })
            }
        }
    };
}
pub(crate) use name_in_project_type;

/// Length of a project's name.
pub(crate) const PROJECT_CHARS_MAX: usize = 32;

name_type!(
    /// Name of a project: lower-case letters, digits and `-`, at most 32.
    ProjectName,
    "a project name",
    PROJECT_CHARS_MAX,
    is_label_char
);

impl ProjectName {
    /// Project of the VMs and volumes whose names have no dot.
    pub const DEFAULT: &str = "default";

    /// Returns true for the project `default`.
    pub fn is_default(&self) -> bool {
        self.0 == Self::DEFAULT
    }

    /// Returns the project in the name of a VM or volume.
    pub fn of_name(name: &str) -> &str {
        name.split_once('.')
            .map_or(Self::DEFAULT, |(_, project)| project)
    }
}

impl Default for ProjectName {
    fn default() -> Self {
        Self(Self::DEFAULT.to_owned())
    }
}

impl std::borrow::Borrow<str> for ProjectName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

name_type!(
    /// Name of a target for backups: lower-case letters, digits and `-`, at most 63.
    TargetName,
    "a target name",
    63,
    is_label_char
);
name_in_project_type!(
    /// Name of a volume: lower-case letters, digits and `-`. It has at most 36, like the serial number of a disk. A dot
    /// and its project may follow.
    VolumeName,
    "a volume name",
    36
);
name_in_project_type!(
    /// Name of a policy: lower-case letters, digits and `-`, at most 32. A dot and its project may follow.
    PolicyName,
    "a policy name",
    32
);
name_type!(
    /// Name of a LAN: lower-case letters, digits and `-`, at most 32.
    LanName,
    "a network name",
    32,
    is_label_char
);

name_type!(
    /// Name of a pool: lower-case letters, digits and `-`, at most 32.
    PoolName,
    "a pool name",
    32,
    is_label_char
);

impl PoolName {
    const DEFAULT: &str = "default";

    /// Returns true for the pool `default`, which is the data directory of each node.
    pub fn is_default(&self) -> bool {
        self.0 == Self::DEFAULT
    }
}

impl Default for PoolName {
    fn default() -> Self {
        Self(Self::DEFAULT.to_owned())
    }
}

name_type!(
    /// Name of a host's device: lower-case letters, digits and `-`, at most 32.
    DeviceName,
    "a device name",
    32,
    is_label_char
);

name_type!(
    /// Name of an image: lower-case letters, digits, `.`, `_` and `-`, at most 63.
    ImageName,
    "an image name",
    63,
    |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '.' | '_' | '-')
);
