//! `blixard doc export`: writes a document to a folder of files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_api::{Client, EntryView};
use blixard_core::DocumentKey;
use blixard_core::limits::DOCUMENT_VALUE_BYTES_MAX;
use futures::{StreamExt, pin_mut};

use super::{KeySelection, keys_of};
use crate::failure::{Exit, Failure};
use crate::support::confirmation::Confirmation;
use crate::support::output::Output;
use crate::support::replacement::{Replacement, commit};

/// Maximum number of values that are fetched at the same time.
const FETCHES_MAX: u64 = 16;

/// Writes each value to a file of its own.
pub(super) async fn export(
    client: &Client,
    keys: &KeySelection,
    folder: &Path,
    confirmation: Confirmation,
    output: Output,
) -> anyhow::Result<()> {
    let entries = client.entries(&keys.document, &keys.prefix, false).await?;
    if let Some((key, below)) = conflicting_keys(&entries) {
        let message = format!(
            "{key} would be a file, and {below} needs a folder of that name: nothing was exported"
        );
        let next_step = format!(
            "export the folder with --prefix {key}/, and the other key with `blixard doc get {} {key} -o FILE`",
            keys.document
        );
        bail!(Failure::new(Exit::Failure, message).next_step(next_step));
    }
    if let Some(question) = question_about_files(&entries, folder) {
        confirmation.ask(&question).await?;
    }

    let interrupted = crate::support::interrupt::listen()?;
    std::fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    let document = &keys.document;
    let values = futures::stream::iter(&entries)
        .map(|entry| async move { (&entry.key, client.value(document, &entry.key).await) })
        .buffered(parallel_fetches(entries.iter().map(|entry| entry.bytes)));
    pin_mut!(values);
    let mut replacements = Vec::new();
    let writing = async {
        while let Some((key, value)) = values.next().await {
            let path = path_in(folder, key)?;
            replacements
                .push(Replacement::write(&value?, &path).with_context(|| format!("export {key}"))?);
        }
        anyhow::Ok(())
    };
    let written = tokio::select! {
        written = writing => written,
        () = interrupted => Err(Failure::new(Exit::Interrupted, "the export was interrupted").into()),
    };
    // If a value cannot be fetched, or the user interrupts the export, the earlier values are still exported.
    commit(replacements)?;
    written?;

    let text = match entries.len() {
        1 => format!("exported 1 key to {}\n", folder.display()),
        keys => format!("exported {keys} keys to {}\n", folder.display()),
    };
    output.show(&entries, |_| text, |entries| keys_of(entries))
}

/// Returns a question if the export replaces files.
fn question_about_files(entries: &[EntryView], folder: &Path) -> Option<String> {
    let paths = entries.iter().map(|entry| folder.join(entry.key.as_str()));
    let mut existing = paths.filter(|path| path.symlink_metadata().is_ok());
    let first = existing.next()?;
    Some(match existing.count() {
        0 => format!("{} exists. Replace it?", first.display()),
        more => format!("{} and {more} more exist. Replace them?", first.display()),
    })
}

/// Returns the number of values of these lengths to fetch at the same time. Large values come one by one: each has to
/// arrive within a time limit, also over a slow link.
fn parallel_fetches(bytes: impl Iterator<Item = u64>) -> usize {
    let count = DOCUMENT_VALUE_BYTES_MAX / bytes.max().unwrap_or_default().max(1);
    count.clamp(1, FETCHES_MAX) as usize
}

/// Returns the file path of a key, and creates its parent folders. Fails if one of them is a symbolic link or a file,
/// so that no write leaves the export folder.
fn path_in(folder: &Path, key: &DocumentKey) -> anyhow::Result<PathBuf> {
    let mut path = folder.to_owned();
    let mut parts = key.as_str().split('/').peekable();
    while let Some(part) = parts.next() {
        path.push(part);
        if parts.peek().is_none() {
            break;
        }
        match std::fs::symlink_metadata(&path) {
            Ok(meta) if meta.is_dir() => {}
            Ok(_) => bail!(
                "{} is not a folder, so key {key} cannot be written into it",
                path.display()
            ),
            Err(_) => {
                std::fs::create_dir(&path).with_context(|| format!("create {}", path.display()))?
            }
        }
    }
    Ok(path)
}

/// Finds two keys that cannot both become files, because one of them would have to be a folder for the other. Returns
/// the folder's key first.
fn conflicting_keys(entries: &[EntryView]) -> Option<(&str, &str)> {
    let keys: BTreeSet<&str> = entries.iter().map(|entry| entry.key.as_str()).collect();
    for &key in &keys {
        for (end, _) in key.match_indices('/') {
            let folder = &key[..end];
            if keys.contains(folder) {
                return Some((folder, key));
            }
        }
    }
    None
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn small_values_are_fetched_together_and_large_ones_one_by_one() {
        for (bytes, at_once) in [
            (vec![], 16),
            (vec![1, 900], 16),
            (vec![1, 100 << 10], 10),
            (vec![1 << 20, 1], 1),
        ] {
            assert_eq!(parallel_fetches(bytes.into_iter()), at_once);
        }
    }

    #[test]
    fn exports_write_only_below_their_folder() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("out");
        std::fs::create_dir(&folder).unwrap();
        let path = path_in(&folder, &"web/a/b.conf".parse().unwrap()).unwrap();
        assert_eq!(path, folder.join("web/a/b.conf"));
        assert!(folder.join("web/a").is_dir());
        std::os::unix::fs::symlink(dir.path(), folder.join("elsewhere")).unwrap();
        std::fs::write(folder.join("file"), "x").unwrap();
        for key in ["elsewhere/x", "file/x"] {
            let refused = path_in(&folder, &key.parse().unwrap())
                .unwrap_err()
                .to_string();
            assert!(refused.contains("is not a folder"), "{refused}");
        }
        assert!(!dir.path().join("x").exists());
    }
}
