//! Keeps the compiled external packages in the user's cache folder, so that a fresh clone does not compile them again.
//!
//! The cache has nothing of this workspace, and no result of a test. Cargo checks each restored package like one that it
//! has built, and compiles it again if a flag differs.

use crate::{process, workspace_root};
use anyhow::{Context, Result};
use std::collections::BTreeSet;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Folders of a profile in which cargo keeps packages. The first has an entry for each.
const FOLDERS: [&str; 3] = [".fingerprint", "build", "deps"];
/// Beginnings of the names of this workspace's crates.
const OWN: [&str; 3] = ["blixard", "fuzz-", "xtask-"];
/// A package that this program does not need. If it is there, cargo has built more than this program.
const PRODUCT_PACKAGE: &str = "iroh-";

/// Runs a build of the development profile between a restore and a save. A cache that cannot be used only costs time.
pub(crate) fn around<T>(build: impl FnOnce() -> Result<T>) -> Result<T> {
    let skipped = |error: anyhow::Error| println!("cache: not used: {error:#}");
    let Ok((cache, target)) = folders().map_err(skipped) else {
        return build();
    };
    restore(&cache, &target).unwrap_or_else(skipped);
    let built = build()?;
    save(&target, &cache).unwrap_or_else(skipped);
    Ok(built)
}

/// Returns the cache for this lock file, these profiles and this compiler, and the folder that cargo builds in.
fn folders() -> Result<(PathBuf, PathBuf)> {
    let mut hasher = DefaultHasher::new();
    process::text(Command::new("rustc").arg("-vV"))?.hash(&mut hasher);
    for file in ["Cargo.lock", "Cargo.toml"] {
        fs::read(workspace_root().join(file))?.hash(&mut hasher);
    }
    let variable = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let base = variable("XDG_CACHE_HOME")
        .or_else(|| Some(variable("HOME")?.join(".cache")))
        .context("HOME is not set")?;
    let target = std::env::current_exe()?
        .parent()
        .context("this program is in no folder")?
        .to_owned();
    Ok((
        base.join("blixard-xtask")
            .join(format!("{:016x}", hasher.finish())),
        target,
    ))
}

fn names(folder: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(folder).with_context(|| format!("read {}", folder.display()))?;
    entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

fn restore(cache: &Path, target: &Path) -> Result<()> {
    let fingerprints = target.join(FOLDERS[0]);
    if !cache.is_dir()
        || names(&fingerprints)?
            .iter()
            .any(|name| name.starts_with(PRODUCT_PACKAGE))
    {
        return Ok(());
    }
    println!(
        "cache: restoring compiled packages from {}",
        cache.display()
    );
    // Whatever was built against a file that is now replaced must be built again.
    fs::remove_dir_all(&fingerprints)?;
    // The fingerprints come last, so that an interrupted copy leaves no package that looks complete.
    FOLDERS
        .iter()
        .rev()
        .try_for_each(|folder| copy(&[cache.join(folder)], target))
}

fn save(target: &Path, cache: &Path) -> Result<()> {
    if cache.is_dir() {
        return Ok(());
    }
    let all = cache.parent().context("the cache is in no folder")?;
    // Each state takes more than a gigabyte, so only the last one stays.
    let _ = fs::remove_dir_all(all);
    let fresh = cache.with_extension(std::process::id().to_string());
    let mut packages = names(&target.join(FOLDERS[0]))?;
    packages.retain(|name| !OWN.iter().any(|own| name.starts_with(own)));
    let hashes: BTreeSet<&str> = packages.iter().filter_map(|name| hash_in(name)).collect();
    for folder in FOLDERS {
        let mut entries = names(&target.join(folder))?;
        entries.retain(|name| hash_in(name).is_some_and(|hash| hashes.contains(hash)));
        let paths: Vec<PathBuf> = entries
            .iter()
            .map(|name| target.join(folder).join(name))
            .collect();
        fs::create_dir_all(fresh.join(folder))?;
        paths
            .chunks(256)
            .try_for_each(|paths| copy(paths, &fresh.join(folder)))?;
    }
    Ok(fs::rename(fresh, cache)?)
}

/// Returns the hash in a name such as `libserde-0123456789abcdef.rlib`.
fn hash_in(name: &str) -> Option<&str> {
    Some(name.split('.').next()?.rsplit_once('-')?.1)
}

/// Copies with the times of the files, which cargo compares.
fn copy(paths: &[PathBuf], folder: &Path) -> Result<()> {
    process::output(
        Command::new("cp")
            .args(["-a", "-f"])
            .args(paths)
            .arg(folder),
    )
    .map(drop)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn create(folder: &Path, paths: &[&str]) {
        for path in paths.iter().map(|path| folder.join(path)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
    }

    #[test]
    fn only_external_packages_reach_a_fresh_clone() {
        let dir = tempfile::tempdir().unwrap();
        let [built, cache, fresh] =
            ["built", "cache/key", "fresh"].map(|name| dir.path().join(name));
        let external = [
            ".fingerprint/iroh-base-0a/lib",
            "deps/libiroh_base-0a.rlib",
            "build/iroh-base-0a/output",
        ];
        let own = [".fingerprint/blixard-core-0b/lib", "deps/decisions-0b"];
        create(&built, &[&external[..], &own].concat());
        save(&built, &cache).unwrap();
        create(&fresh, &[".fingerprint/xtask-0c/bin"]);
        restore(&cache, &fresh).unwrap();
        assert_eq!(external.map(|path| fresh.join(path).exists()), [true; 3]);
        assert_eq!(
            [own[0], own[1], ".fingerprint/xtask-0c"].map(|path| fresh.join(path).exists()),
            [false; 3]
        );
        restore(&cache, &built).unwrap();
        assert!(
            built.join(own[0]).exists(),
            "a clone that has been built is left alone"
        );
    }
}
