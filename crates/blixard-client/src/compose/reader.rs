//! State that all steps of one translation share: the files, the variables, the findings and the limits.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use blixard_runtime::text::{decode_text, with_line_feeds};

use super::files::{Entry, Files, without_dots};
use super::findings::{Findings, Position, Translated};
use super::tree::Node;

/// Largest Compose file, and largest file of variables. Large real files have a twentieth of that.
pub(super) const FILE_BYTES_MAX: usize = 1 << 20;
/// Memory for all trees and texts of a translation. Anchors, variables and `extends` can each double a value with one
/// more line, so the size of the files is no limit.
pub(super) const MEMORY_BYTES_MAX: usize = 32 << 20;
/// Cost of a look at the disk. It limits the number of such looks.
const LOOK_UP_BYTES: usize = 4 << 10;

pub(super) type Variables = BTreeMap<String, String>;

/// Memory that a translation has used.
#[derive(Debug, Default)]
pub(super) struct Budget {
    used_bytes: usize,
}

impl Budget {
    pub(super) fn spend(&mut self, bytes: usize, position: &Position) -> Translated {
        self.used_bytes = self.used_bytes.saturating_add(bytes);
        if self.used_bytes <= MEMORY_BYTES_MAX {
            return Ok(());
        }
        let mib = MEMORY_BYTES_MAX >> 20;
        Err(position.finding(format!(
            "with all anchors, variables and files, the project is larger than {mib} MiB"
        )))
    }
}

pub(super) struct Reader<'a> {
    files: &'a dyn Files,
    /// Variables of the caller's environment, and then those of `.env`.
    pub(super) variables: Variables,
    pub(super) findings: Findings,
    pub(super) budget: Budget,
}

impl<'a> Reader<'a> {
    pub(super) fn new(files: &'a dyn Files, variables: Variables) -> Self {
        Self {
            files,
            variables,
            findings: Findings::default(),
            budget: Budget::default(),
        }
    }

    /// Returns the absolute path that a value names.
    pub(super) fn path_of(&self, node: &Node) -> Translated<PathBuf> {
        let text = node.text()?;
        if text.is_empty() {
            return Err(node.finding("the path is empty"));
        }
        let path = match (
            Path::new(text).strip_prefix("~"),
            self.variables.get("HOME"),
        ) {
            (Ok(rest), Some(home)) => Path::new(home).join(rest),
            _ => node.position.origin.folder.join(text),
        };
        Ok(without_dots(&path))
    }

    /// Looks at a path, which `node` names in errors.
    pub(super) fn look_up(&mut self, path: &Path, node: &Node) -> Translated<Entry> {
        self.budget.spend(LOOK_UP_BYTES, &node.position)?;
        let found = self.files.look_up(path);
        found.map_err(|error| node.finding(format!("cannot read {}: {error}", node.shown())))
    }

    /// Reads a file of at most `bytes_max` bytes, which `node` names in errors.
    pub(super) fn read(
        &mut self,
        path: &Path,
        bytes_max: usize,
        node: &Node,
    ) -> Translated<Vec<u8>> {
        let shown = node.shown();
        let read = self.files.read(path, bytes_max + 1);
        let bytes = read.map_err(|error| node.finding(format!("cannot read {shown}: {error}")))?;
        self.budget
            .spend(LOOK_UP_BYTES + bytes.len(), &node.position)?;
        if bytes.len() > bytes_max {
            let kib = bytes_max >> 10;
            return Err(node.finding(format!("{shown} names a file of more than {kib} KiB")));
        }
        Ok(bytes)
    }

    /// Reads a Compose file or a file of variables. Returns its text, and its first line as a position.
    pub(super) fn read_text(&mut self, node: &Node) -> Translated<(String, Position)> {
        let path = self.path_of(node)?;
        let bytes = self.read(&path, FILE_BYTES_MAX, node)?;
        let text = decode_text(&bytes).ok_or_else(|| node.is_not("a text file"))?;

        let name = if node.has_variable {
            format!("{}: its file", node.position)
        } else {
            node.text()?.to_owned()
        };
        let folder = path.parent().unwrap_or(&path).to_owned();
        Ok((with_line_feeds(&text), Position::start_of(&name, folder)))
    }
}
