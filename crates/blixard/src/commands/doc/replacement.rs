//! Replaces files: each keeps its earlier content until the new content of all of them is on the disk.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

use crate::failure::Failure;

/// New content of a file, in a temporary file beside it. Dropping this removes the temporary file.
#[derive(Debug)]
pub(super) struct Replacement {
    temporary: PathBuf,
    path: PathBuf,
}

impl Drop for Replacement {
    fn drop(&mut self) {
        // After the rename there is nothing to remove, and this fails.
        let _ = fs::remove_file(&self.temporary);
    }
}

impl Replacement {
    /// Writes the temporary file.
    pub(super) fn write(value: &[u8], path: &Path) -> anyhow::Result<Self> {
        if path.is_dir() {
            bail!(Failure::usage(format!(
                "{} is a directory: name a file in it",
                path.display()
            )));
        }
        let mut temporary = path.as_os_str().to_owned();
        // No key contains `~`, so no other exported file or folder has this name.
        temporary.push(".part~");
        let replacement = Self {
            temporary: temporary.into(),
            path: path.to_owned(),
        };
        fs::write(&replacement.temporary, value)
            .with_context(|| format!("write {}", path.display()))?;
        Ok(replacement)
    }
}

/// Flushes the new content of files of one folder, and then replaces the files.
pub(super) fn commit(replacements: &[Replacement]) -> anyhow::Result<()> {
    let flush = || -> io::Result<()> {
        match replacements {
            [] => Ok(()),
            [only] => File::open(&only.temporary)?.sync_all(),
            // One flush of the file system takes less time than one for each of thousands of files.
            [first, ..] => {
                blixard_runtime::flush::flush_file_system(&File::open(&first.temporary)?)
            }
        }
    };
    flush().context("flush the disk")?;
    for Replacement { temporary, path } in replacements {
        fs::rename(temporary, path).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn files_change_together_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let one = dir.path().join("one");
        let two = dir.path().join("two");
        fs::write(&one, "old").unwrap();
        // A folder with the name that programs often give to an incomplete file.
        fs::create_dir(dir.path().join("one.part")).unwrap();
        let write = |content: &str| {
            [&one, &two].map(|path| Replacement::write(content.as_bytes(), path).unwrap())
        };
        drop(write("lost"));
        assert_eq!(
            (fs::read_to_string(&one).unwrap().as_str(), two.exists()),
            ("old", false)
        );
        let replacements = write("new");
        assert_eq!(fs::read_to_string(&one).unwrap(), "old");
        commit(&replacements).unwrap();
        drop(replacements);
        assert_eq!(
            [&one, &two].map(|path| fs::read_to_string(path).unwrap()),
            ["new", "new"]
        );
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            3,
            "a temporary file is left"
        );
        commit(&[Replacement::write(b"alone", &one).unwrap()]).unwrap();
        assert_eq!(fs::read_to_string(&one).unwrap(), "alone");
    }
}
