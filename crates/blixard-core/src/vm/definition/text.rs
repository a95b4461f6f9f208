//! Values of a definition that are written as on the command line, such as `8080:80/tcp`, in any letter case.
//!
//! Every value can be read back from its text, also one that is out of its limits: a command must be decoded before apply
//! can reject it.

use std::fmt;
use std::marker::PhantomData;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::document::{ConfigSource, ConfigSourceError};
use crate::vm::options::Firmware;
use crate::vm::record::{RestartPolicy, Strategy};

pub(super) const RESTART_PATTERN: &str = "^(always|never|on-failure(:[0-9]+)?)$";
pub(super) const FILE_PATTERN: &str = "^/[^=]+=doc:[^/]+/.+$";
/// Characters of a wrong value that an error repeats.
const QUOTED_CHARS_MAX: usize = 80;

/// Value with a form as text.
pub(super) trait Text: Sized {
    /// Description of the text, for the error about a value of another type.
    const EXPECTED: &str;

    fn parse(text: &str) -> Result<Self, String>;

    fn text(&self) -> String;
}

/// Implements `Display` and `FromStr` by [`Text`].
macro_rules! traits_from_text {
    ($($type:ty),*) => {$(
        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.text())
            }
        }

        impl FromStr for $type {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                Self::parse(text)
            }
        }
    )*};
}
pub(super) use traits_from_text;

pub(super) fn shortened(text: &str) -> String {
    text.chars().take(QUOTED_CHARS_MAX).collect()
}

/// Returns the one of `values` that has this text.
pub(super) fn one_of<T: Text>(
    values: impl IntoIterator<Item = T>,
    text: &str,
) -> Result<T, String> {
    let found = values
        .into_iter()
        .find(|value| value.text().eq_ignore_ascii_case(text));
    found.ok_or_else(|| format!("{:?} is not {}", shortened(text), T::EXPECTED))
}

impl Text for Firmware {
    const EXPECTED: &str = "bios or uefi";

    fn parse(text: &str) -> Result<Self, String> {
        one_of([Self::Bios, Self::Uefi], text)
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

impl Text for Strategy {
    const EXPECTED: &str = "spread or pack";

    fn parse(text: &str) -> Result<Self, String> {
        one_of([Self::Spread, Self::Pack], text)
    }

    fn text(&self) -> String {
        match self {
            Self::Spread => "spread",
            Self::Pack => "pack",
        }
        .to_owned()
    }
}

impl Text for RestartPolicy {
    const EXPECTED: &str = "always, never, on-failure or on-failure:LIMIT";

    fn parse(text: &str) -> Result<Self, String> {
        text.parse()
            .map_err(|error| format!("{:?} is not a restart policy: {error}", shortened(text)))
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

impl Text for ConfigSource {
    const EXPECTED: &str = "PATH=doc:DOCUMENT/KEY";

    fn parse(text: &str) -> Result<Self, String> {
        text.parse()
            .map_err(|error: ConfigSourceError| error.to_string())
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

/// Value that was decoded from text.
struct Parsed<T>(T);

impl<'de, T: Text> Deserialize<'de> for Parsed<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // An error from inside a visitor gets the position of its value in the file.
        struct Visitor<T>(PhantomData<T>);

        impl<T: Text> de::Visitor<'_> for Visitor<T> {
            type Value = T;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(T::EXPECTED)
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
                T::parse(text).map_err(E::custom)
            }
        }

        deserializer
            .deserialize_string(Visitor(PhantomData))
            .map(Self)
    }
}

pub(super) mod one {
    use super::*;

    pub(in crate::vm::definition) fn serialize<S: Serializer>(
        value: &impl Text,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        value.text().serialize(to)
    }

    pub(in crate::vm::definition) fn deserialize<'de, T: Text, D: Deserializer<'de>>(
        from: D,
    ) -> Result<T, D::Error> {
        Parsed::deserialize(from).map(|Parsed(value)| value)
    }
}

pub(super) mod optional {
    use super::*;

    pub(in crate::vm::definition) fn serialize<S: Serializer>(
        value: &Option<impl Text>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        value.as_ref().map(Text::text).serialize(to)
    }

    pub(in crate::vm::definition) fn deserialize<'de, T: Text, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<T>, D::Error> {
        Ok(Option::deserialize(from)?.map(|Parsed(value)| value))
    }
}

pub(super) mod list {
    use super::*;

    pub(in crate::vm::definition) fn serialize<S: Serializer>(
        values: &[impl Text],
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_seq(values.iter().map(Text::text))
    }

    pub(in crate::vm::definition) fn deserialize<'de, T: Text, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Vec<T>, D::Error> {
        Ok(Vec::deserialize(from)?
            .into_iter()
            .map(|Parsed(value)| value)
            .collect())
    }
}
