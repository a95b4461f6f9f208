//! Finds the lines that a client asks for in the log of the node and that of its guests.

use std::io;
use std::path::Path;

use blixard_api::{LogLevel, LogLine, LogSearch};
use blixard_core::VmId;

use super::segments::Reader;
use super::{GUESTS_FOLDER, NODE_FOLDER, VM_FIELD};

/// Size of the lines at which a page ends. A page must fit into an answer between members.
const PAGE_BYTES: usize = 256 << 10;
/// Bytes that are read for one page, so that a search without results still answers soon.
const READ_BYTES_MAX: usize = 4 << 20;

/// A search, and the id of the VM that it names. Most lines about a VM have its id.
#[derive(Debug, Clone, Default)]
pub struct Filter {
    /// Search as the client has sent it.
    pub search: LogSearch,
    /// Id of the VM that the search names.
    pub vm: Option<VmId>,
}

impl Filter {
    fn matches(&self, line: &LogLine) -> bool {
        let LogSearch {
            since,
            level,
            vm,
            text,
            ..
        } = &self.search;
        since.is_none_or(|since| line.at >= since)
            && level.is_none_or(|level| line.level >= level)
            && vm.as_ref().is_none_or(|name| self.is_about(line, name))
            && text.as_ref().is_none_or(|text| contains(line, text))
    }

    /// Returns true if a line comes from the guest of a VM, or has the name or the id of that VM.
    fn is_about(&self, line: &LogLine, name: &blixard_core::VmName) -> bool {
        if line.guest.as_ref() == Some(name) {
            return true;
        }
        let Some(named) = line.fields.get(VM_FIELD) else {
            return false;
        };
        named == name.as_str() || self.vm.is_some_and(|id| named.parse() == Ok(id))
    }
}

/// Returns true if the message or a field of a line has a text.
fn contains(line: &LogLine, text: &str) -> bool {
    let mut fields = line.fields.iter();
    has_text(&line.message, text)
        || fields.any(|(name, value)| has_text(&format!("{name}={value}"), text))
}

/// Case matters only if the searched text has an uppercase letter.
fn has_text(part: &str, text: &str) -> bool {
    if text.chars().any(char::is_uppercase) {
        part.contains(text)
    } else {
        part.to_lowercase().contains(text)
    }
}

/// Returns the next matching lines up to the number `newest`, and the number after which the search continues.
pub(super) fn page(folder: &Path, filter: &Filter, newest: u64) -> io::Result<(Vec<LogLine>, u64)> {
    let LogSearch {
        after,
        since,
        level,
        ..
    } = filter.search;
    // No line has a number below its time in microseconds, so `since` gives a lower bound for the numbers.
    let mut next =
        after.max(since.map_or(0, |since| since.0.saturating_mul(1000).saturating_sub(1)));
    if next >= newest {
        return Ok((Vec::new(), newest));
    }
    let mut names = vec![NODE_FOLDER];
    // All lines of guests have the level `Info`.
    if level.is_none_or(|level| level <= LogLevel::Info) {
        names.push(GUESTS_FOLDER);
    }
    let mut logs = Vec::new();
    for name in names {
        let mut reader = Reader::open(&folder.join(name), next)?;
        logs.push((reader.advance()?, reader));
    }
    let mut lines = Vec::new();
    let mut page_bytes = 0;
    let mut read_bytes = 0;
    while page_bytes < PAGE_BYTES && read_bytes < READ_BYTES_MAX {
        let unread = logs
            .iter_mut()
            .filter(|(number, _)| number.is_some_and(|number| number <= newest));
        let Some((number, reader)) = unread.min_by_key(|(number, _)| *number) else {
            return Ok((lines, newest));
        };
        read_bytes += reader.line().len();
        if let Ok(line) = serde_json::from_slice(reader.line())
            && filter.matches(&line)
        {
            page_bytes += reader.line().len();
            lines.push(line);
        }
        next = number.unwrap_or(next);
        *number = reader.advance()?;
    }
    Ok((lines, next))
}
