//! Log entries with several commands, from feature level 4 on.
//!
//! Each entry costs all members a record, a checksum and work in openraft. So the commands for many VMs share entries.
//!
//! ```text
//! the number 4, then postcard: whether a rejection ends the batch, and the list of the encoded commands
//! ```

use blixard_core::{Command, DecodeError, Outcome};
use bytes::Bytes;

/// First byte of a batch. A single command begins with the number of its own format, which is never this number.
const FORMAT: u8 = 4;
/// Most commands in an entry. It limits how long one entry keeps the state locked.
const COMMANDS_MAX: usize = 256;
/// Size at which an entry takes no more commands.
pub(crate) const FULL_BYTES: usize = 64 << 10;

/// The commands of one log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// The commands, in the order in which they are applied.
    pub commands: Vec<Command>,
    /// True if the commands after a rejected one are not applied.
    pub stops_at_rejection: bool,
}

impl Batch {
    /// Returns true if a log entry is a batch, and false if it is a single command.
    pub fn is_format_of(entry: &[u8]) -> bool {
        entry.first() == Some(&FORMAT)
    }

    /// Decodes a log entry, which may be a single command.
    ///
    /// # Errors
    /// When it was written by a newer version, or is damaged.
    pub fn decode(entry: &[u8]) -> Result<Self, DecodeError> {
        let [FORMAT, body @ ..] = entry else {
            return Ok(Self {
                commands: vec![Command::decode(entry)?],
                stops_at_rejection: false,
            });
        };
        let decoded = postcard::take_from_bytes::<(bool, Vec<&[u8]>)>(body);
        let decoded = decoded.map_err(|error| DecodeError::Damaged(error.to_string()))?;
        let ((stops_at_rejection, commands), []) = decoded else {
            return Err(DecodeError::Damaged("bytes follow the batch".to_owned()));
        };
        let commands = commands.into_iter().map(Command::decode);
        Ok(Self {
            commands: commands.collect::<Result<_, _>>()?,
            stops_at_rejection,
        })
    }

    /// Encodes all commands as one entry.
    pub fn encode(&self) -> Bytes {
        let commands = self
            .commands
            .iter()
            .map(|command| Bytes::from(command.encode()));
        entry_of(commands.collect(), self.stops_at_rejection)
    }

    /// Applies the commands with `apply`, and returns the outcomes of those that were applied.
    pub(crate) fn apply(&self, mut apply: impl FnMut(&Command) -> Outcome) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        for command in &self.commands {
            let outcome = apply(command);
            let is_last = outcome.is_err() && self.stops_at_rejection;
            outcomes.push(outcome);
            if is_last {
                break;
            }
        }
        outcomes
    }
}

fn entry_of(commands: Vec<Bytes>, stops_at_rejection: bool) -> Bytes {
    let mut entry = vec![FORMAT];
    postcard::to_extend(&(stops_at_rejection, commands), &mut entry)
        .expect("bytes always encode into memory");
    entry.into()
}

/// Packs encoded commands into few entries of a limited size. Returns each with the number of its commands.
pub(crate) fn entries(commands: Vec<Bytes>, stops_at_rejection: bool) -> Vec<(usize, Bytes)> {
    let mut entries = Vec::new();
    let mut gathered = Vec::new();
    let mut bytes = 0;
    let mut commands = commands.into_iter();
    while let Some(command) = commands.next() {
        bytes += command.len();
        gathered.push(command);
        let count = gathered.len();
        if count == COMMANDS_MAX || bytes >= FULL_BYTES || commands.len() == 0 {
            entries.push((
                count,
                entry_of(std::mem::take(&mut gathered), stops_at_rejection),
            ));
            bytes = 0;
        }
    }
    entries
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::{Actor, Change, NodeId, UnixMs, VmId};

    use super::*;

    fn command(change: Change) -> Command {
        Command {
            request: None,
            at: UnixMs(5),
            by: Actor::Node(NodeId(1)),
            change,
        }
    }

    #[test]
    fn the_bytes_of_a_batch_stay_as_they_are() {
        let start = command(Change::StartVm(VmId([9; 16])));
        let encoded = start.encode();
        let with_length = [&[encoded.len() as u8], &encoded[..]].concat();
        let expected = [&[4, 1, 2], &with_length[..], &with_length[..]].concat();

        let batch = Batch {
            commands: vec![start.clone(), start],
            stops_at_rejection: true,
        };
        assert_eq!(batch.encode(), expected);
        assert_eq!(Batch::decode(&expected), Ok(batch));
        assert!(Batch::decode(&[&expected[..], &[0]].concat()).is_err());
        assert!(
            Command::decode(&expected).is_err(),
            "its first byte is taken"
        );
    }

    #[test]
    fn entries_are_limited_in_commands_and_in_bytes() {
        let counts = |change: Change, count| {
            let entries = entries(vec![command(change).encode().into(); count], false);
            let decoded = entries
                .iter()
                .map(|(_, entry)| Batch::decode(entry).unwrap());
            Vec::from_iter(decoded.map(|batch| batch.commands.len()))
        };
        assert_eq!(counts(Change::StartVm(VmId([9; 16])), 600), [256, 256, 88]);

        let large = Change::ReportHostName {
            node: NodeId(1),
            name: "x".repeat(30_000),
        };
        assert_eq!(counts(large, 7), [3, 3, 1]);
    }
}
