//! Sizes of memory and disks, written with a unit.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::text::{self, Text};

/// Units, each with its size as a power of two in KiB.
const UNITS: [(&str, u32); 4] = [("K", 0), ("M", 10), ("G", 20), ("T", 30)];
/// Most digits of a number. With this limit, the size in KiB fits into 128 bits for every unit.
const DIGITS_MAX: usize = 24;

/// Size in whole MiB. As text it has a unit, such as `512M` or `1.5G`, in powers of 1024.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mebibytes(pub u64);

impl fmt::Display for Mebibytes {
    /// Uses the largest unit that gives a whole number.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            mib if mib > 0 && mib.is_multiple_of(1 << 20) => write!(f, "{}T", mib >> 20),
            mib if mib > 0 && mib.is_multiple_of(1 << 10) => write!(f, "{}G", mib >> 10),
            mib => write!(f, "{mib}M"),
        }
    }
}

impl FromStr for Mebibytes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const EXPECTED_SIZE: &str =
            "expected a number with a unit, such as 512M, 1.5G or 1T (powers of 1024)";
        const TOO_LARGE: &str = "the size is too large";

        let (number, unit) = text.split_at(
            text.find(|c: char| !c.is_ascii_digit() && c != '.')
                .unwrap_or(text.len()),
        );

        let unit = unit.trim().to_ascii_uppercase();
        let unit = ["IB", "I", "B"]
            .iter()
            .find_map(|suffix| unit.strip_suffix(suffix))
            .unwrap_or(&unit);
        let (_, shift) = UNITS
            .iter()
            .find(|(name, _)| *name == unit)
            .ok_or(EXPECTED_SIZE)?;

        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits = [whole, fraction].concat();
        if digits.len() > DIGITS_MAX {
            return Err(TOO_LARGE.to_owned());
        }
        let kib = digits.parse::<u128>().map_err(|_| EXPECTED_SIZE)? << shift;
        let divisor = 10_u128.pow(fraction.len() as u32) << 10;

        let mib = u64::try_from(kib.div_ceil(divisor)).map_err(|_| TOO_LARGE)?;
        if kib.is_multiple_of(divisor) {
            Ok(Self(mib))
        } else {
            Err(format!("it must be a multiple of 1M, such as {mib}M"))
        }
    }
}

impl Text for Mebibytes {
    const EXPECTED: &str = "a size with a unit, such as 512M or 2G";

    fn parse(text: &str) -> Result<Self, String> {
        text.parse()
            .map_err(|error| format!("{:?} is not a size: {error}", text::shortened(text)))
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

impl Serialize for Mebibytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        text::one::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Mebibytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        text::one::deserialize(deserializer)
    }
}

impl schemars::JsonSchema for Mebibytes {
    fn schema_name() -> Cow<'static, str> {
        "Size".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({
            "description": "Size with a unit, in powers of 1024. It must be a multiple of 1M.",
            "type": "string",
            "pattern": "^[0-9]+(\\.[0-9]+)? ?[KMGTkmgt][Ii]?[Bb]?$",
            "examples": ["512M", "2G"],
        })
    }
}
