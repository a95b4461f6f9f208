//! The package for Fedora, RHEL and their relatives. `packaging/rpm/blixard.spec` describes it.

use super::package::{CONFIGURATION, Package};
use crate::{process, workspace_root};
use anyhow::{Result, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Builds the RPM of a package's files in a folder, and returns its path.
pub(super) fn build(package: &Package, folder: &Path) -> Result<PathBuf> {
    let scratch = tempfile::tempdir_in(&package.tree)?;
    let architecture = package.architecture.linux;
    let name = format!("blixard-{}-1.{architecture}.rpm", package.version);
    let mut rpmbuild = Command::new("rpmbuild");
    for definition in [
        format!("blixard_version {}", package.version),
        format!("tree {}", package.tree.display()),
        format!("_topdir {}", scratch.path().display()),
        format!("_dbpath {}", scratch.path().display()),
        format!("_rpmdir {}", folder.display()),
        format!("_rpmfilename {name}"),
        format!("_binary_payload w{}.gzdio", package.packing.gzip_level()),
        // The same content at the same commit gives an identical package.
        "_buildhost blixard.invalid".to_owned(),
        "use_source_date_epoch_as_buildtime 1".to_owned(),
        "clamp_mtime_to_source_date_epoch 1".to_owned(),
    ] {
        rpmbuild.arg("--define").arg(definition);
    }
    rpmbuild.env("SOURCE_DATE_EPOCH", &package.commit_time);
    rpmbuild.args(["-bb", "--target", architecture]);
    process::output(rpmbuild.arg(workspace_root().join("packaging/rpm/blixard.spec")))?;
    Ok(folder.join(name))
}

/// Installs the package below a folder, installs it again, and removes it. That folder has no shell for its scripts.
pub(super) fn check(file: &Path, root: &Path) -> Result<()> {
    let rpm = |action: &[&str], subject: &Path| {
        // rpm changes its root folder, which a user may do in a namespace.
        let mut rpm = Command::new("unshare");
        rpm.args([
            "--map-root-user",
            "rpm",
            "--nodeps",
            "--noscripts",
            "--root",
        ]);
        process::output(rpm.arg(root).args(action).arg(subject))
    };
    fs::create_dir_all(root)?;
    rpm(&["--install"], file)?;
    let program = root.join("usr/bin/blixard");
    process::output(Command::new(&program).arg("--version"))?;

    let configuration = root.join(CONFIGURATION);
    fs::write(&configuration, "id = 7\n")?;
    rpm(&["--upgrade", "--replacepkgs"], file)?;
    ensure!(
        fs::read_to_string(&configuration)? == "id = 7\n",
        "the upgrade of the RPM changed the user's configuration"
    );

    rpm(&["--erase"], Path::new("blixard"))?;
    ensure!(!program.exists(), "the removal of the RPM left the program");
    println!("dist: installed, upgraded and removed the RPM in a separate folder");
    Ok(())
}
