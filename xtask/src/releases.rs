//! Builds the earlier releases from the git history, once for each machine.

use crate::{cache, process, workspace_root};
use anyhow::{Context, Result};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use toml::Table;

/// An earlier release.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Release {
    pub(crate) version: &'static str,
    commit: &'static str,
}

/// All releases, oldest first.
pub(crate) const ALL: &[Release] = &[
    Release {
        version: "0.1.0",
        commit: "54c693ec2a43c28ad36c2344995e30dfa223576b",
    },
    Release {
        version: "0.2.0",
        commit: "736f4b23a14b5f1105ea9b21e4a0240a428de9d7",
    },
    Release {
        version: "0.3.0",
        commit: "40f192c54107bf3ff2c8fd49736e58524f33a700",
    },
    Release {
        version: "0.4.0",
        commit: "7eb167f60b4628fef39e108c096abc59807ab28c",
    },
];

/// The newest release.
pub(crate) const LAST: Release = ALL[ALL.len() - 1];

/// Files of a release in the cache.
pub(crate) struct BuiltRelease {
    /// Root of the source tree.
    pub(crate) source: PathBuf,
    pub(crate) program: PathBuf,
}

impl Release {
    /// Returns the files of the release. Builds the program unless the cache has it.
    pub(crate) fn build(self) -> Result<BuiltRelease> {
        let folder = cache::folder()?.join("releases").join(self.version);
        let built = BuiltRelease {
            source: folder.join("source"),
            program: folder.join("blixard"),
        };
        fs::create_dir_all(&built.source)
            .with_context(|| format!("create {}", built.source.display()))?;

        // Another clone may be building the same release.
        let lock = File::create(folder.join("lock")).context("open the lock of the release")?;
        lock.lock().context("lock the release")?;
        if built.program.is_file() {
            return Ok(built);
        }

        println!(
            "releases: building {} in {}",
            self.version,
            folder.display()
        );
        self.unpack(&built.source)?;
        compile(&built).with_context(|| format!("build release {}", self.version))?;
        Ok(built)
    }

    fn unpack(self, source: &Path) -> Result<()> {
        let archive = tempfile::NamedTempFile::new().context("create a temporary file")?;
        let mut git = Command::new("git");
        git.args(["archive", self.commit, "--output"]);
        git.arg(archive.path()).current_dir(workspace_root());
        process::output(&mut git).with_context(|| {
            format!(
                "read release {}; a shallow clone needs `git fetch --unshallow` first",
                self.version
            )
        })?;

        let mut tar = Command::new("tar");
        process::output(tar.arg("-xf").arg(archive.path()).current_dir(source))?;
        Ok(())
    }
}

/// Compiles the source of a release, and moves the program to its place.
///
/// With today's profiles and today's build folder, cargo reuses most compiled external packages.
fn compile(release: &BuiltRelease) -> Result<()> {
    let root = workspace_root();
    let manifest_path = release.source.join("Cargo.toml");
    let today: Table = fs::read_to_string(root.join("Cargo.toml"))?.parse()?;
    let mut manifest: Table = fs::read_to_string(&manifest_path)?.parse()?;
    manifest.insert("profile".to_owned(), today["profile"].clone());
    fs::write(&manifest_path, manifest.to_string())?;

    let target = release.source.join("target");
    let mut cargo = process::cargo();
    // A test in the selection gives the external packages the features that today's build has.
    cargo.args(["test", "--no-run", "--locked", "--workspace", "--test=cli"]);
    cargo.arg("--target-dir").arg(&target);
    cargo.env("CARGO_BUILD_BUILD_DIR", root.join("target"));
    cargo.env("CARGO_INCREMENTAL", "0");
    // Cargo keeps the output of each wrapper apart. So no crate of the release replaces one of today's that has the
    // same version.
    cargo.env("RUSTC_WORKSPACE_WRAPPER", "env");
    process::check(cargo.current_dir(&release.source))?;

    // The program appears last, so an interrupted build is repeated.
    fs::rename(target.join("debug/blixard"), &release.program).context("keep the program")?;
    fs::remove_dir_all(&target).with_context(|| format!("remove {}", target.display()))
}
