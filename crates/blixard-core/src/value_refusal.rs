//! Reasons to refuse a text, a count or a time that is outside its limits, whatever the topic.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ValueRefusal {
    Empty {
        what: String,
    },
    TooLong {
        what: String,
        length: usize,
        unit: String,
        max: usize,
    },
    HasControlCharacter {
        what: String,
    },
    TooMany {
        count: usize,
        what: String,
        max: usize,
    },
    LabelKeyHasEqualsSign {
        key: String,
    },
    TimeoutIsTooLong {
        timeout_ms: u64,
        max: u64,
    },
    ReasonIsTooLong {
        bytes: usize,
        max: usize,
    },
}

impl ValueRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::Empty { what } => {
                Explanation::invalid(format!("{what} is empty")).with_hint("give a value")
            }
            Self::TooLong {
                what,
                length,
                unit,
                max,
            } => Explanation::invalid(format!(
                "{what} is {length} {unit} long; at most {max} are allowed"
            ))
            .with_hint("shorten the value"),
            Self::HasControlCharacter { what } => {
                Explanation::invalid(format!("{what} contains a control character"))
                    .with_hint("remove line breaks, tabs and other control characters")
            }
            Self::TooMany { count, what, max } => Explanation::invalid(format!(
                "{count} {what} are too many; at most {max} are allowed"
            ))
            .with_hint(format!("give at most {max}")),
            Self::LabelKeyHasEqualsSign { key } => {
                Explanation::invalid(format!("the label key {key:?} contains '='"))
                    .with_hint("choose a key without '='")
            }
            Self::TimeoutIsTooLong { timeout_ms, max } => Explanation::invalid(format!(
                "a timeout of {timeout_ms} ms is too long; at most {max} ms are allowed"
            ))
            .with_hint("choose a shorter timeout"),
            Self::ReasonIsTooLong { bytes, max } => Explanation::malformed(format!(
                "a reason of {bytes} bytes is too long; at most {max} are allowed"
            )),
        }
    }
}
