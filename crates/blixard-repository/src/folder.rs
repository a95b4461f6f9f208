//! Objects as files below a folder.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::damaged;

/// Levels of folders below a prefix that are listed.
const DEPTH_MAX: usize = 1;

pub(crate) struct Folder {
    /// Folder that must exist already. This code creates only folders below it, because it may be a mount point, or
    /// belong to a VM that is being deleted.
    pub(crate) base: PathBuf,
    /// Folder to which the names of objects are relative: `base`, or a folder below it.
    pub(crate) root: PathBuf,
}

impl Folder {
    pub(crate) fn get(&self, name: &str, bytes_max: u64) -> io::Result<Vec<u8>> {
        let file = File::open(self.root.join(name))?;
        let bytes = file.metadata()?.len();
        if bytes > bytes_max {
            return Err(damaged(format!("it has more than {bytes_max} bytes")));
        }
        let mut content = Vec::with_capacity(bytes as usize);
        file.take(bytes_max).read_to_end(&mut content)?;
        Ok(content)
    }

    pub(crate) fn put(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let path = self.root.join(name);
        let parent = path.parent().unwrap_or(&self.root);
        self.create(parent)?;

        // The content is flushed before it gets its name: later points rely on a chunk because of that name alone.
        let mut file = tempfile::NamedTempFile::new_in(parent)?;
        file.as_file_mut().write_all(content)?;
        file.as_file().sync_all()?;
        file.persist(&path)
            .map(drop)
            .map_err(|failure| failure.error)
    }

    /// Creates a folder and its missing parents below `base`, and flushes each new name.
    fn create(&self, folder: &Path) -> io::Result<()> {
        let Some(parent) = folder
            .parent()
            .filter(|_| folder != self.base && !folder.exists())
        else {
            return Ok(());
        };
        self.create(parent)?;
        match DirBuilder::new().mode(0o700).create(folder) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => File::open(parent)?.sync_all(),
        }
    }

    pub(crate) fn delete(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.root.join(name))
    }

    pub(crate) fn list(&self, prefix: &str, each: &mut dyn FnMut(&str)) -> io::Result<()> {
        list_below(&self.root.join(prefix), "", DEPTH_MAX, each)
    }

    pub(crate) fn sync(&self, prefix: &str) -> io::Result<()> {
        File::open(self.root.join(prefix))?.sync_all()
    }
}

fn list_below(
    folder: &Path,
    before: &str,
    depth: usize,
    each: &mut dyn FnMut(&str),
) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let Some(name) = entry
            .file_name()
            .to_str()
            .map(|name| format!("{before}{name}"))
        else {
            continue;
        };
        if !entry.file_type()?.is_dir() {
            each(&name);
        } else if depth > 0 {
            list_below(&entry.path(), &format!("{name}/"), depth - 1, each)?;
        }
    }
    Ok(())
}
