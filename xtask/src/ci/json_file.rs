//! Reads and changes the JSON files in which runs keep their results.

use anyhow::{Context, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Returns the content of a file, or the default value if the file does not exist.
pub(super) fn read<T: DeserializeOwned + Default>(path: &Path) -> Result<T> {
    let content = match fs::read(path) {
        Ok(content) => content,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(T::default()),
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };
    serde_json::from_slice(&content)
        .with_context(|| format!("{} is damaged: restore or delete it", path.display()))
}

/// Changes the content of a file. Other steps and other runs may do that at the same time.
pub(super) fn update<T>(path: &Path, change: impl FnOnce(&mut T)) -> Result<()>
where
    T: Serialize + DeserializeOwned + Default,
{
    // The file itself cannot be locked, because each change replaces it.
    let folder = path.parent().context("the file is in no folder")?;
    fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    let lock = File::open(folder).with_context(|| format!("open {}", folder.display()))?;
    lock.lock()
        .with_context(|| format!("lock {}", folder.display()))?;

    let mut content = read(path)?;
    change(&mut content);

    let part = path.with_extension("part");
    fs::write(&part, serde_json::to_string_pretty(&content)? + "\n")
        .with_context(|| format!("write {}", part.display()))?;
    fs::rename(&part, path).with_context(|| format!("write {}", path.display()))
}
