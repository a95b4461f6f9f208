//! Limit on the disk space of images.

use serde::{Deserialize, Serialize};

/// Limit on the disk space that images may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum CacheMax {
    /// No limit.
    Unlimited,
    /// Limit in bytes.
    Bytes(u64),
    /// Limit in percent of the disk with the data directory.
    Percent(u8),
}

impl std::str::FromStr for CacheMax {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = format!(
            "cache.max: expected a size as in 200GiB, a share of the disk as in 50%, or unlimited, found {text:?}"
        );
        let text = text.trim();
        if text == "unlimited" {
            return Ok(Self::Unlimited);
        }

        let digits = text
            .find(|c: char| !c.is_ascii_digit())
            .unwrap_or(text.len());
        let (number, unit) = text.split_at(digits);
        let Ok(number) = number.parse::<u64>() else {
            return Err(wrong);
        };
        let shift = match unit.trim().to_ascii_lowercase().as_str() {
            "%" => {
                return match u8::try_from(number) {
                    Ok(percent @ 1..=100) => Ok(Self::Percent(percent)),
                    _ => Err(wrong),
                };
            }
            "mib" | "mi" | "mb" | "m" => 20,
            "gib" | "gi" | "gb" | "g" => 30,
            "tib" | "ti" | "tb" | "t" => 40,
            _ => return Err(wrong),
        };
        match number.checked_mul(1 << shift) {
            Some(bytes @ 1..) => Ok(Self::Bytes(bytes)),
            _ => Err(wrong),
        }
    }
}

impl TryFrom<String> for CacheMax {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<CacheMax> for String {
    fn from(max: CacheMax) -> Self {
        match max {
            CacheMax::Unlimited => "unlimited".to_owned(),
            CacheMax::Bytes(bytes) => format!("{}MiB", bytes >> 20),
            CacheMax::Percent(percent) => format!("{percent}%"),
        }
    }
}
