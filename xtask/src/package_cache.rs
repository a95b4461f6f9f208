//! Keeps the compiled external packages in the user's cache folder, so that a fresh clone does not compile them again.
//!
//! The cache has nothing of this workspace, and no result of a test. Cargo names each compiled package by a hash of its
//! version, features, profile and compiler. So after a change of the manifests, it uses the restored packages that still
//! fit, and compiles the others. A cache that cannot be used only costs time.

use crate::{process, workspace_root};
use anyhow::{Context, Result};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Folders of a profile in which cargo keeps packages. The fingerprints come last, so that an interrupted copy leaves no
/// package that looks complete.
const FOLDERS: [&str; 3] = ["deps", "build", FINGERPRINTS];
const FINGERPRINTS: &str = ".fingerprint";

/// Returns the folder in which the tasks keep files for all clones of this user.
pub(crate) fn user_folder() -> Result<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let base = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    Ok(base.context("HOME is not set")?.join("blixard-xtask"))
}

/// Gives the development profile the cached packages that it lacks.
pub(crate) fn restore() {
    with_folders(|cache, target| copy_missing(cache, target, &hashes_in(cache)?));
}

/// Makes the cache hold exactly the external packages that cargo's messages of a build name.
pub(crate) fn save(messages: &str) {
    with_folders(|cache, target| replace(cache, target, &external_hashes(messages)));
}

/// Calls `work` with the locked cache, and the folder of the development profile.
fn with_folders(work: impl FnOnce(&Path, &Path) -> Result<()>) {
    let run = || -> Result<()> {
        let cache = user_folder()?.join("packages");
        fs::create_dir_all(&cache)?;
        let lock = File::create(cache.join("lock"))?;
        lock.lock()?;
        let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into());
        work(&cache, &workspace_root().join(target).join("debug"))
    };
    if let Err(error) = run() {
        println!("cache: not used: {error:#}");
    }
}

/// Returns the hashes of the packages from a registry, and of their build scripts.
fn external_hashes(messages: &str) -> BTreeSet<String> {
    let mut hashes = BTreeSet::new();
    for message in messages
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
    {
        if message["package_id"]
            .as_str()
            .is_none_or(|id| id.starts_with("path+"))
        {
            continue;
        }
        let files = message["filenames"]
            .as_array()
            .into_iter()
            .flatten()
            .chain([&message["out_dir"]]);
        for path in files.filter_map(Value::as_str) {
            // The hash is in the name of a library, and in that of the folder of a build script or its output.
            hashes.extend(
                path.rsplit('/')
                    .take(2)
                    .find_map(hash_in)
                    .map(str::to_owned),
            );
        }
    }
    hashes
}

fn replace(cache: &Path, target: &Path, hashes: &BTreeSet<String>) -> Result<()> {
    // Cargo may have compiled a package again under the same hash. The old files would then be stale for ever.
    let mut kept = BTreeSet::new();
    for name in names(&cache.join(FINGERPRINTS))? {
        let changed_at = |folder: &Path| {
            let stamp = folder
                .join(FINGERPRINTS)
                .join(&name)
                .join("invoked.timestamp");
            fs::metadata(stamp).and_then(|stamp| stamp.modified()).ok()
        };
        if let Some(hash) = hash_in(&name).filter(|hash| hashes.contains(*hash))
            && changed_at(cache) == changed_at(target)
        {
            kept.insert(hash.to_owned());
        }
    }

    for folder in FOLDERS.iter().rev().map(|folder| cache.join(folder)) {
        for name in names(&folder)?
            .iter()
            .filter(|name| !hash_in(name).is_some_and(|hash| kept.contains(hash)))
        {
            let path = folder.join(name);
            if path.is_dir() {
                fs::remove_dir_all(path)
            } else {
                fs::remove_file(path)
            }?;
        }
    }
    copy_missing(target, cache, hashes)
}

/// Copies the packages with these hashes, except those that the destination has.
fn copy_missing(from: &Path, to: &Path, hashes: &BTreeSet<String>) -> Result<()> {
    let missing = hashes - &hashes_in(to)?;
    for folder in FOLDERS {
        let mut entries = names(&from.join(folder))?;
        entries.retain(|name| hash_in(name).is_some_and(|hash| missing.contains(hash)));
        fs::create_dir_all(to.join(folder))?;
        for names in entries.chunks(256) {
            // Cargo compares the times of the files, which `-a` keeps.
            let paths = names.iter().map(|name| from.join(folder).join(name));
            process::output(
                Command::new("cp")
                    .args(["-a", "-f"])
                    .args(paths)
                    .arg(to.join(folder)),
            )?;
        }
    }
    Ok(())
}

/// Returns the hashes of the packages in the folder of a profile.
fn hashes_in(profile: &Path) -> Result<BTreeSet<String>> {
    Ok(names(&profile.join(FINGERPRINTS))?
        .iter()
        .filter_map(|name| hash_in(name))
        .map(str::to_owned)
        .collect())
}

/// Lists a folder. One that does not exist is empty.
fn names(folder: &Path) -> Result<Vec<String>> {
    if !folder.exists() {
        return Ok(Vec::new());
    }
    let entries = fs::read_dir(folder).with_context(|| format!("read {}", folder.display()))?;
    entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Returns the hash in a name such as `libserde-0123456789abcdef.rlib`.
fn hash_in(name: &str) -> Option<&str> {
    let (_, hash) = name.split('.').next()?.rsplit_once('-')?;
    hash.bytes()
        .all(|byte| byte.is_ascii_hexdigit())
        .then_some(hash)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const MESSAGES: &str = r#"{"package_id":"registry+r#iroh@1","filenames":["/t/deps/libiroh-0a.rlib"]}
        {"package_id":"registry+r#ring@1","filenames":["/t/build/ring-0b/build-script-build"]}
        {"package_id":"registry+r#ring@1","out_dir":"/t/build/ring-0c/out"}
        {"package_id":"path+file:///w#blixard-core@1","filenames":["/t/deps/libblixard_core-0d.rlib"]}"#;

    fn build(profile: &Path, package: &str) {
        for file in [
            format!("{FINGERPRINTS}/{package}/invoked.timestamp"),
            format!("deps/lib{package}.rlib"),
        ] {
            let path = profile.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, profile.to_str().unwrap()).unwrap();
        }
    }

    #[test]
    fn only_external_packages_are_cached() {
        assert_eq!(
            Vec::from_iter(external_hashes(MESSAGES)),
            ["0a", "0b", "0c"]
        );
    }

    #[test]
    fn a_changed_package_leaves_the_others_in_the_cache() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second, cache] = ["first", "second", "cache"].map(|name| dir.path().join(name));
        let hashes = |hashes: [&str; 2]| hashes.map(str::to_owned).into();
        for package in ["iroh-0a", "serde-01", "own-0d"] {
            build(&first, package);
        }
        replace(&cache, &first, &hashes(["0a", "01"])).unwrap();

        copy_missing(&cache, &second, &hashes_in(&cache).unwrap()).unwrap();
        assert_eq!(hashes_in(&second).unwrap(), hashes(["0a", "01"]));
        build(&second, "serde-02");
        replace(&cache, &second, &hashes(["0a", "02"])).unwrap();

        let built_in = |file: &str| {
            fs::read_to_string(cache.join("deps").join(file))
                .ok()
                .map(PathBuf::from)
        };
        assert_eq!(built_in("libiroh-0a.rlib"), Some(first));
        assert_eq!(built_in("libserde-01.rlib"), None);
        assert_eq!(built_in("libserde-02.rlib"), Some(second));
    }
}
