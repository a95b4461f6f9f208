//! Writes the files that a user names as the result of a command. A file keeps its earlier content until the new content
//! is on the disk, and no other file changes.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use tempfile::TempPath;

use super::confirmation::Confirmation;
use crate::failure::Failure;

/// Mode of a new file, before the umask applies.
const NEW_FILE_MODE: u32 = 0o666;

/// New content of a file, in a temporary file beside it. Dropping this removes the temporary file.
#[derive(Debug)]
pub(crate) struct Replacement {
    temporary: TempPath,
    path: PathBuf,
}

impl Replacement {
    /// Creates the temporary file, with the mode of the file that it will replace.
    pub(crate) fn begin(path: &Path) -> anyhow::Result<(Self, File)> {
        let earlier_mode = mode_of_replaceable(path)?;
        let folder = folder_of(path);
        let created = tempfile::Builder::new()
            .prefix(".blixard-")
            .permissions(Permissions::from_mode(
                earlier_mode.unwrap_or(NEW_FILE_MODE),
            ))
            .tempfile_in(folder);
        let (file, temporary) = created
            .with_context(|| format!("create {}", path.display()))?
            .into_parts();

        if let Some(mode) = earlier_mode {
            // The umask has narrowed the mode. Some file systems have no modes.
            let _ = file.set_permissions(Permissions::from_mode(mode));
        }
        let replacement = Self {
            temporary,
            path: path.to_owned(),
        };
        Ok((replacement, file))
    }

    /// Creates the temporary file with all its content.
    pub(crate) fn write(content: &[u8], path: &Path) -> anyhow::Result<Self> {
        let (replacement, mut file) = Self::begin(path)?;
        file.write_all(content)
            .with_context(|| format!("write {}", path.display()))?;
        Ok(replacement)
    }
}

/// Returns the folder that has a file.
pub(crate) fn folder_of(path: &Path) -> &Path {
    match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    }
}

/// Returns the mode of an existing file. Refuses folders, and special files such as `/dev/null`.
fn mode_of_replaceable(path: &Path) -> anyhow::Result<Option<u32>> {
    let Ok(metadata) = path.metadata() else {
        return Ok(None);
    };
    let name = path.display();
    if metadata.is_dir() {
        bail!(Failure::usage(format!(
            "{name} is a directory: name a file in it"
        )));
    }
    if !metadata.is_file() {
        let failure = Failure::usage(format!("{name} is a device, pipe or socket"));
        bail!(
            failure.next_step("name a file, or write to standard output with - and redirect that")
        );
    }
    Ok(Some(metadata.permissions().mode() & 0o777))
}

/// Returns the file to write for the argument of a command. On a terminal, asks before an existing file is replaced.
///
/// A symbolic link stays, and its target gets the content.
pub(crate) async fn named_file(path: &Path, confirmation: Confirmation) -> anyhow::Result<PathBuf> {
    if mode_of_replaceable(path)?.is_some() {
        let question = format!("{} exists. Replace it?", path.display());
        confirmation.ask(&question).await?;
    }
    if !path.is_symlink() {
        return Ok(path.to_owned());
    }
    path.canonicalize().map_err(|error| {
        let text = format!(
            "{} is a link that leads to no file: {error}",
            path.display()
        );
        Failure::usage(text).next_step("name another file").into()
    })
}

/// Flushes the new content of files of one folder, and then replaces the files.
pub(crate) fn commit(replacements: Vec<Replacement>) -> anyhow::Result<()> {
    flush(&replacements).context("flush the disk")?;
    for Replacement { temporary, path } in replacements {
        temporary
            .persist(&path)
            .with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

fn flush(replacements: &[Replacement]) -> io::Result<()> {
    match replacements {
        [] => Ok(()),
        [only] => File::open(&only.temporary)?.sync_all(),
        // One flush of the file system takes less time than one for each of thousands of files.
        [first, ..] => blixard_runtime::flush::flush_file_system(&File::open(&first.temporary)?),
    }
}

/// Fails if a command would overwrite a file that an earlier run of it has not written.
pub(crate) fn check_is_own(path: &Path, is_own: impl Fn(&[u8]) -> bool) -> anyhow::Result<()> {
    let Ok(metadata) = path.symlink_metadata() else {
        return Ok(());
    };
    if metadata.is_file() && fs::read(path).is_ok_and(|content| is_own(&content)) {
        return Ok(());
    }
    let text = format!("{} exists, and Blixard has not written it", path.display());
    bail!(Failure::usage(text).next_step("move it away, or name another folder"))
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
        commit(replacements.into()).unwrap();
        assert_eq!(
            [&one, &two].map(|path| fs::read_to_string(path).unwrap()),
            ["new", "new"]
        );
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            3,
            "a temporary file is left"
        );
        commit(vec![Replacement::write(b"alone", &one).unwrap()]).unwrap();
        assert_eq!(fs::read_to_string(&one).unwrap(), "alone");
    }

    #[test]
    fn a_private_file_stays_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();

        commit(vec![Replacement::write(b"new", &path).unwrap()]).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
}
