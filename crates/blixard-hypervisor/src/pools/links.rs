//! Finds the folders of earlier pools at a path, and the links of a root folder that lead into one.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use blixard_core::{POOL_FOLDER_PREFIX, PoolId};

use super::{parent_of, pool_of, sync_folder, unless_missing};

/// Levels of folders below the root folder that may have links. The deepest are those of the trash.
const DEPTH_MAX: usize = 3;

fn id_of(folder: &Path) -> Option<PoolId> {
    let name = folder.file_name()?.to_str()?;
    name.strip_prefix(POOL_FOLDER_PREFIX)?.parse().ok()
}

/// Returns the folders of pools at a path, by their ids.
pub fn pools_at(path: &Path) -> io::Result<BTreeMap<PoolId, PathBuf>> {
    let mut found = BTreeMap::new();
    for entry in unless_missing(fs::read_dir(path))?.into_iter().flatten() {
        let folder = entry?.path();
        if let Some(id) = id_of(&folder)
            && folder.is_dir()
        {
            found.insert(id, folder);
        }
    }
    Ok(found)
}

/// Returns the links below a root folder that lead into a pool, at whatever path the pool was mounted. It follows no
/// link, so a pool that hangs cannot block it.
pub fn links_into(root: &Path, pool: PoolId) -> io::Result<Vec<PathBuf>> {
    let mut links = Vec::new();
    let mut folders = vec![(root.to_owned(), 0)];
    while let Some((folder, depth)) = folders.pop() {
        // Other threads move folders meanwhile.
        for entry in unless_missing(fs::read_dir(folder))?.into_iter().flatten() {
            let entry = entry?;
            let path = entry.path();
            if entry.file_type()?.is_dir() && depth < DEPTH_MAX {
                folders.push((path, depth + 1));
            } else if pool_of(&path).and_then(|folder| id_of(&folder)) == Some(pool) {
                links.push(path);
            }
        }
    }
    Ok(links)
}

/// Lets all links into a pool lead to its present folder. It can be repeated.
pub fn relink(root: &Path, pool: PoolId, folder: &Path) -> io::Result<()> {
    // A pass may miss a folder that is being moved, so the last pass is one that finds nothing to do.
    let mut has_changed = true;
    while has_changed {
        has_changed = false;
        for link in links_into(root, pool)? {
            let Some(earlier) = pool_of(&link).filter(|earlier| earlier != folder) else {
                continue;
            };
            has_changed = true;
            unless_missing(replace_link(&link, &earlier, folder))?;
        }
    }
    Ok(())
}

fn replace_link(link: &Path, earlier: &Path, folder: &Path) -> io::Result<()> {
    let target = fs::read_link(link)?;
    let inside = target.strip_prefix(earlier).map_err(io::Error::other)?;
    let temporary = link.with_extension("relinked");
    unless_missing(fs::remove_file(&temporary))?;
    symlink(folder.join(inside), &temporary)?;
    fs::rename(temporary, link)?;
    sync_folder(parent_of(link))
}
