//! Encodings of commands in the log, and of the state in snapshots. The first byte is the number of the format.
//!
//! ```text
//!            format 1: feature level 1    format 2: all later levels
//! command    postcard                     JSON
//! state      postcard                     the same postcard, then sections: each a name, a length and JSON
//! ```
//!
//! The first byte of the state is the number of its feature level. From level 3 on, the layout is still that of format
//! 2, but events, answers and rejections have new variants, and the event that raised the level names the new level. An
//! older release cannot decode those. The higher first byte makes it ask for the newer version instead of reporting a
//! damaged file.
//!
//! A log entry that begins with the number 4 is a batch of commands, so no format of commands may get that number.
//!
//! postcard has no names, so format 1 cannot gain fields. Format 2 can: writers leave out fields and sections that have
//! their default value, and readers fill them in. Readers never skip what they do not know, because their replica would
//! then differ from the others.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::State;
use crate::cluster::FeatureLevel;
use crate::{Command, vm};

const POSTCARD: u8 = 1;
const EXTENSIBLE: u8 = 2;
const ALWAYS_ENCODES: &str = "plain data always encodes into memory";

/// A field of the state that was added after format 1.
struct Section {
    name: &'static str,
    encode: fn(&State) -> Option<Vec<u8>>,
    decode: fn(&mut State, &[u8]) -> Result<(), DecodeError>,
}

/// All sections, in the order of a snapshot. New ones go to the end.
const SECTIONS: &[Section] = &[
    Section {
        name: "level",
        encode: |state| unless_default(&state.level),
        decode: |state, json| from_json(json).map(|value| state.level = value),
    },
    #[allow(deprecated, reason = "snapshots have this form")]
    Section {
        name: "vm_options",
        encode: |state| unless_default(&state.vm_options),
        decode: |state, json| from_json(json).map(|value| state.vm_options = value),
    },
    Section {
        name: "boot_modes",
        encode: |state| unless_default(&state.boot_modes),
        decode: |state, json| from_json(json).map(|value| state.boot_modes = value),
    },
    Section {
        name: "guests",
        encode: |state| unless_default(&state.guests),
        decode: |state, json| from_json(json).map(|value| state.guests = value),
    },
    Section {
        name: "notifications",
        encode: |state| unless_default(&state.notifications),
        decode: |state, json| from_json(json).map(|value| state.notifications = value),
    },
    Section {
        name: "definitions",
        encode: vm::definition_additions,
        decode: |state, json| {
            vm::restore_additions(state, from_json(json)?).map_err(DecodeError::Unknown)
        },
    },
    Section {
        name: "disks",
        encode: |state| unless_default(&state.disks),
        decode: |state, json| from_json(json).map(|value| state.disks = value),
    },
    Section {
        name: "logins",
        encode: |state| unless_default(&state.logins),
        decode: |state, json| from_json(json).map(|value| state.logins = value),
    },
    Section {
        name: "points",
        encode: |state| unless_default(&state.points),
        decode: |state, json| from_json(json).map(|value| state.points = value),
    },
    Section {
        name: "storage",
        encode: |state| unless_default(&state.storage),
        decode: |state, json| from_json(json).map(|value| state.storage = value),
    },
    Section {
        name: "availability",
        encode: |state| unless_default(&state.availability),
        decode: |state, json| from_json(json).map(|value| state.availability = value),
    },
    Section {
        name: "network",
        encode: |state| unless_default(&state.network),
        decode: |state, json| from_json(json).map(|value| state.network = value),
    },
    Section {
        name: "lans",
        encode: |state| unless_default(&state.lans),
        decode: |state, json| from_json(json).map(|value| state.lans = value),
    },
    Section {
        name: "moves",
        encode: |state| unless_default(&state.moves),
        decode: |state, json| from_json(json).map(|value| state.moves = value),
    },
    Section {
        name: "host_names",
        encode: |state| unless_default(&state.host_names),
        decode: |state, json| from_json(json).map(|value| state.host_names = value),
    },
    Section {
        name: "halts",
        encode: |state| unless_default(&state.halts),
        decode: |state, json| from_json(json).map(|value| state.halts = value),
    },
    Section {
        name: "deletions",
        encode: |state| unless_default(&state.deletions),
        decode: |state, json| from_json(json).map(|value| state.deletions = value),
    },
    Section {
        name: "last_removed",
        encode: |state| unless_default(&state.last_removed),
        decode: |state, json| from_json(json).map(|value| state.last_removed = value),
    },
    Section {
        name: "runs",
        encode: |state| unless_default(&state.runs),
        decode: |state, json| from_json(json).map(|value| state.runs = value),
    },
    Section {
        name: "operations",
        encode: |state| unless_default(&state.operations),
        decode: |state, json| from_json(json).map(|value| state.operations = value),
    },
    Section {
        name: "node_labels",
        encode: |state| unless_default(&state.node_labels),
        decode: |state, json| from_json(json).map(|value| state.node_labels = value),
    },
    Section {
        name: "architectures",
        encode: |state| unless_default(&state.architectures),
        decode: |state, json| from_json(json).map(|value| state.architectures = value),
    },
    Section {
        name: "teams",
        encode: |state| unless_default(&state.teams),
        decode: |state, json| from_json(json).map(|value| state.teams = value),
    },
    Section {
        name: "policies",
        encode: |state| unless_default(&state.policies),
        decode: |state, json| from_json(json).map(|value| state.policies = value),
    },
    Section {
        name: "pools",
        encode: |state| unless_default(&state.pools),
        decode: |state, json| from_json(json).map(|value| state.pools = value),
    },
    Section {
        name: "devices",
        encode: |state| unless_default(&state.devices),
        decode: |state, json| from_json(json).map(|value| state.devices = value),
    },
    Section {
        name: "histories",
        encode: |state| unless_default(&state.histories),
        decode: |state, json| from_json(json).map(|value| state.histories = value),
    },
    Section {
        name: "domains",
        encode: |state| unless_default(&state.domains),
        decode: |state, json| from_json(json).map(|value| state.domains = value),
    },
    Section {
        name: "authorities",
        encode: |state| unless_default(&state.authorities),
        decode: |state, json| from_json(json).map(|value| state.authorities = value),
    },
];

/// Error for an encoded command or state that cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// It was written by a version of Blixard with a format that this version does not know.
    #[error(
        "written in format {found}, and this version of Blixard reads up to format {known}: run the newer version"
    )]
    Format {
        /// The format found.
        found: u8,
        /// The newest format that this version reads.
        known: u8,
    },
    /// It is damaged.
    #[error("damaged: {0}")]
    Damaged(String),
    /// It has a kind of command, a field, a section or a feature level that this version does not know.
    #[error("written by a newer version of Blixard ({0}): run that version")]
    Unknown(String),
}

impl Command {
    /// The format of the commands of feature level 1.
    pub const FORMAT: u8 = POSTCARD;

    /// Encodes the command for the log. Its kind decides the format, not the level of the cluster.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![format_of(self.change.level())];
        if bytes == [POSTCARD] {
            return with_postcard(bytes, self);
        }
        bytes.extend(to_json(self));
        bytes
    }

    /// Decodes a command from the log.
    ///
    /// # Errors
    /// When it was written by a newer version, or is damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (format, body) = split_format(bytes, EXTENSIBLE)?;
        let command: Self = if format == POSTCARD {
            from_postcard(body)?
        } else {
            from_json(body)?
        };
        check_format(format, command.change.level(), format_of)?;
        Ok(command)
    }
}

impl State {
    /// The format of the state at feature level 1.
    pub const FORMAT: u8 = POSTCARD;

    /// Encodes the state for a snapshot.
    pub fn encode(&self) -> Vec<u8> {
        self.with_sections(self.without_sections())
    }

    /// Decodes the state of a snapshot.
    ///
    /// # Errors
    /// When it was written by a newer version, or is damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (format, body) = split_format(bytes, state_format_of(FeatureLevel::LATEST))?;
        let (mut state, sections): (Self, Vec<(&str, &[u8])>) = if format == POSTCARD {
            (from_postcard(body)?, Vec::new())
        } else {
            from_postcard(body)?
        };
        // `find` advances this iterator, so a section that is repeated or out of order is rejected too.
        let mut known = SECTIONS.iter();
        for (name, json) in sections {
            let section = known.find(|section| section.name == name);
            let section = section
                .ok_or_else(|| DecodeError::Unknown(format!("unexpected section {name:?}")))?;
            (section.decode)(&mut state, json)?;
        }
        check_format(format, state.level, state_format_of)?;
        vm::restore_definitions(&mut state);
        Ok(state)
    }

    /// Computes the BLAKE3 hash of the encoded state without its history. Two replicas have the same digest exactly
    /// when they agree on everything else. Restarts and elections are part of the history, so they do not change the
    /// digest.
    pub fn digest(&self) -> [u8; 32] {
        let mut bytes = self.without_sections();
        let history = postcard::to_vec(&self.history).expect(ALWAYS_ENCODES);
        bytes.truncate(bytes.len() - history.len());
        *blake3::hash(&self.with_sections(bytes)).as_bytes()
    }

    fn without_sections(&self) -> Vec<u8> {
        with_postcard(vec![state_format_of(self.level)], self)
    }

    fn with_sections(&self, bytes: Vec<u8>) -> Vec<u8> {
        let mut sections = Vec::new();
        for section in SECTIONS.iter() {
            if let Some(encoded) = (section.encode)(self) {
                sections.push((section.name, encoded));
            }
        }
        if format_of(self.level) == POSTCARD {
            assert!(
                sections.is_empty(),
                "a command of feature level 1 has changed a section"
            );
            return bytes;
        }
        with_postcard(bytes, &sections)
    }
}

fn format_of(level: FeatureLevel) -> u8 {
    if level == FeatureLevel::FIRST {
        POSTCARD
    } else {
        EXTENSIBLE
    }
}

fn state_format_of(level: FeatureLevel) -> u8 {
    level.number()
}

/// Rejects content in another format than that of its level: some members of that level could not read it.
fn check_format(
    format: u8,
    level: FeatureLevel,
    expected: fn(FeatureLevel) -> u8,
) -> Result<(), DecodeError> {
    if format == expected(level) {
        return Ok(());
    }
    Err(DecodeError::Damaged(format!(
        "content of feature level {level} in format {format}"
    )))
}

fn split_format(bytes: &[u8], known: u8) -> Result<(u8, &[u8]), DecodeError> {
    match bytes {
        [] => Err(DecodeError::Damaged("empty".into())),
        [format, body @ ..] if (POSTCARD..=known).contains(format) => Ok((*format, body)),
        [found, ..] => Err(DecodeError::Format {
            found: *found,
            known,
        }),
    }
}

/// Decodes a value, and rejects bytes that follow it.
/// Appends a value in postcard to the bytes.
fn with_postcard(mut bytes: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, &mut bytes).expect(ALWAYS_ENCODES);
    bytes
}

fn from_postcard<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    let (value, rest) = postcard::take_from_bytes(bytes)
        .map_err(|error| DecodeError::Damaged(error.to_string()))?;
    if rest.is_empty() {
        Ok(value)
    } else {
        Err(DecodeError::Damaged(format!(
            "{} bytes too many",
            rest.len()
        )))
    }
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect(ALWAYS_ENCODES)
}

fn unless_default<T: Serialize + Default + PartialEq>(value: &T) -> Option<Vec<u8>> {
    (*value != T::default()).then(|| to_json(value))
}

/// Decodes a value that must encode to the same bytes again. That finds unknown fields at any depth.
fn from_json<T: Serialize + DeserializeOwned>(json: &[u8]) -> Result<T, DecodeError> {
    match serde_json::from_slice(json) {
        Ok(value) if to_json(&value) == json => Ok(value),
        Ok(_) => Err(DecodeError::Unknown("unknown fields".into())),
        Err(error) if error.is_data() => Err(DecodeError::Unknown(error.to_string())),
        Err(error) => Err(DecodeError::Damaged(error.to_string())),
    }
}
