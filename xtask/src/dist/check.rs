//! Checks of a package before its release.

use super::package::CONFIGURATION;
use crate::cross::Architecture;
use crate::process;
use anyhow::{Context, Result, bail, ensure};
use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

/// Required files of the package, with mode and owner as `dpkg-deb --contents` shows them.
const CONTENTS: &[(&str, &str)] = &[
    ("-rwxr-xr-x root/root", "./usr/bin/blixard"),
    (
        "-rw-r--r-- root/root",
        "./usr/lib/systemd/system/blixard.service",
    ),
    ("-rw------- root/root", "./etc/blixard/blixard.toml"),
    ("-rw-r--r-- root/root", "./usr/share/man/man1/blixard.1.gz"),
    (
        "-rw-r--r-- root/root",
        "./usr/share/man/man1/blixard-vm-create.1.gz",
    ),
    (
        "-rw-r--r-- root/root",
        "./usr/share/bash-completion/completions/blixard",
    ),
    (
        "-rw-r--r-- root/root",
        "./usr/share/zsh/vendor-completions/_blixard",
    ),
    (
        "-rw-r--r-- root/root",
        "./usr/share/fish/vendor_completions.d/blixard.fish",
    ),
    ("-rw-r--r-- root/root", "./usr/share/doc/blixard/copyright"),
    (
        "-rw-r--r-- root/root",
        "./usr/share/doc/blixard/changelog.gz",
    ),
];
/// Highest exposure of the service in tenths, as systemd calculates it; 100 means no confinement. Most of the current
/// value comes from being root with access to devices and the network, and from the namespaces and taps of guests. The
/// limit detects further permissions.
const EXPOSURE_TENTHS_MAX: u32 = 46;
/// Settings of the unit that older versions of systemd ignore, and the first version that has them.
const NEW_SETTINGS: [&str; 3] = ["DelegateSubgroup=", "RestartSteps=", "RestartMaxDelaySec="];
const NEW_SETTINGS_SINCE: u32 = 254;

/// Checks that the program boots a guest.
pub(super) fn guest(program: &Path, scratch: &Path) -> Result<()> {
    let mut doctor = Command::new(program);
    doctor.args(["doctor", "--test", "--config=/dev/null", "--data-dir"]);
    let output = doctor.arg(scratch.join("data")).output();
    let output = output.context("start the program")?;
    let text = String::from_utf8_lossy(&output.stdout);
    // Exit code 1 also stands for warnings, such as that of a machine without KVM.
    ensure!(
        matches!(output.status.code(), Some(0 | 1)) && !text.is_empty(),
        "`blixard doctor --test` has failed:\n{text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    println!("dist: the program boots a guest");
    Ok(())
}

/// Checks the list of files.
pub(super) fn contents(package: &Path, architecture: Architecture) -> Result<()> {
    let listed = process::text(Command::new("dpkg-deb").arg("--contents").arg(package))?;
    for (mode, path) in CONTENTS {
        let line = listed
            .lines()
            .find(|line| line.ends_with(&format!(" {path}")));
        let line = line.with_context(|| format!("the package has no {path}:\n{listed}"))?;
        ensure!(line.starts_with(mode), "{path} should be {mode}: {line}");
    }
    ensure!(
        listed.lines().all(|line| line.contains(" root/root ")),
        "not all files belong to root:\n{listed}"
    );
    let info = process::text(Command::new("dpkg-deb").arg("--info").arg(package))?;
    for field in [
        "Package: blixard",
        &format!("Architecture: {}", architecture.debian),
        "libc6 (>= ",
        architecture.qemu,
    ] {
        ensure!(
            info.contains(field),
            "the package lacks the field `{field}`:\n{info}"
        );
    }
    println!(
        "dist: all {} files have the right mode and owner",
        listed.lines().filter(|line| line.starts_with('-')).count()
    );
    Ok(())
}

/// Installs the package below a folder, upgrades it, removes it and purges it, as dpkg does on a host.
pub(super) fn lifecycle(package: &Path, root: &Path) -> Result<()> {
    for folder in ["info", "updates"] {
        fs::create_dir_all(root.join("var/lib/dpkg").join(folder))?;
    }
    fs::write(root.join("var/lib/dpkg/status"), "")?;
    let dpkg = |arguments: &[&OsStr]| -> Result<String> {
        // Only root can create files of root. `fakeroot` simulates that for other users.
        let mut command = match nix::unistd::geteuid().is_root() {
            true => Command::new("dpkg"),
            false => Command::new("fakeroot"),
        };
        if command.get_program() == "fakeroot" {
            command.args(["--", "dpkg"]);
        }
        // The folder contains nothing else: no shell for the scripts, and no dependencies of the package.
        command.args([
            "--force-not-root",
            "--force-script-chrootless",
            "--force-depends",
            "--log=/dev/null",
        ]);
        command
            .args(["--force-confold"])
            .arg(format!("--root={}", root.display()))
            .args(arguments);
        process::text(&mut command)
    };
    let install = [OsStr::new("--install"), package.as_os_str()];
    let name = OsStr::new("blixard");
    let exists = |path: &str| root.join(path).exists();
    let output = dpkg(&install)?;
    ensure!(
        output.contains("systemctl enable --now blixard"),
        "the first installation prints no first steps: {output}"
    );
    let program = root.join("usr/bin/blixard");
    let shown = process::text(Command::new(&program).arg("--version"))?;
    ensure!(
        shown.starts_with("blixard "),
        "the installed program does not run: {shown}"
    );
    let configuration = root.join(CONFIGURATION);
    let mut show = Command::new(&program);
    show.args(["config", "show", "-o", "name", "--id", "1", "--config"])
        .arg(&configuration);
    process::text(&mut show).context("read the configuration of the package")?;

    fs::write(&configuration, "id = 7\n")?;
    fs::create_dir_all(root.join("var/lib/blixard/raft"))?;
    let output = dpkg(&install)?;
    ensure!(
        fs::read_to_string(&configuration)? == "id = 7\n",
        "the upgrade changed the user's configuration"
    );
    ensure!(
        !output.contains("enable --now"),
        "the upgrade prints first steps: {output}"
    );
    dpkg(&[OsStr::new("--remove"), name])?;
    ensure!(
        !exists("usr/bin/blixard") && exists(CONFIGURATION),
        "the removal must delete the program and keep the settings"
    );
    ensure!(
        exists("var/lib/blixard/raft"),
        "the removal deleted the node's data"
    );
    dpkg(&[OsStr::new("--purge"), name])?;
    for path in [
        "etc/blixard",
        "var/lib/blixard",
        "usr/lib/systemd/system/blixard.service",
    ] {
        ensure!(!exists(path), "the purge left {path}");
    }
    fs::remove_dir_all(root)?;
    println!("dist: installed, upgraded, removed and purged in a separate folder");
    Ok(())
}

/// Checks the unit with systemd, and compares the exposure of the service with the limit.
pub(super) fn unit(unit: &Path, binary: &Path, dir: &Path) -> Result<()> {
    if process::find("systemd-analyze").is_none() {
        println!(
            "dist: NOT CHECKED: this distribution has no systemd-analyze, so the unit is not verified"
        );
        return Ok(());
    }
    let text = fs::read_to_string(unit)?;
    // The program is not installed here, and systemd rejects a unit without its program.
    let text = text.replace(
        "ExecStart=/usr/bin/blixard",
        &format!("ExecStart={}", binary.display()),
    );
    let version = process::text(Command::new("systemd-analyze").arg("--version"))?;
    let version = version
        .split_whitespace()
        .nth(1)
        .and_then(|word| word.split('.').next()?.parse::<u32>().ok());
    // An older systemd would ignore these lines on a host, but `systemd-analyze verify` reports them as errors.
    let is_known = |line: &&str| {
        version >= Some(NEW_SETTINGS_SINCE)
            || !NEW_SETTINGS.iter().any(|setting| line.starts_with(setting))
    };
    let copy = dir.join("blixard.service");
    fs::write(
        &copy,
        text.lines()
            .filter(is_known)
            .map(|line| format!("{line}\n"))
            .collect::<String>(),
    )?;
    let verify = Command::new("systemd-analyze")
        .args(["verify", "--man=no", "--recursive-errors=no"])
        .arg(&copy)
        .stdin(Stdio::null())
        .output()
        .context("start systemd-analyze")?;
    let output = String::from_utf8_lossy(&verify.stderr).into_owned();
    let complaints: Vec<&str> = output
        .lines()
        .filter(|line| line.contains("blixard"))
        .collect();
    ensure!(
        complaints.is_empty(),
        "systemd reports problems of the unit:\n{}",
        complaints.join("\n")
    );
    ensure!(
        verify.status.success(),
        "systemd-analyze verify ended with {}:\n{output}",
        verify.status
    );
    let mut security = Command::new("systemd-analyze");
    security
        .args(["security", "--no-pager", "--offline=true"])
        .arg(&copy);
    let shown = process::text(&mut security)?;
    let summary = shown
        .lines()
        .find(|line| line.contains("Overall exposure level"))
        .context("systemd-analyze reported no exposure")?;
    let tenths = exposure_tenths(summary).with_context(|| format!("read {summary:?}"))?;
    println!(
        "dist: systemd accepts the unit; exposure {}.{} of 10",
        tenths / 10,
        tenths % 10
    );
    ensure!(
        tenths <= EXPOSURE_TENTHS_MAX,
        "the exposure of the service is above the limit:\n{shown}"
    );
    Ok(())
}

/// Parses the number in `→ Overall exposure level for blixard.service: 5.1 MEDIUM`.
fn exposure_tenths(summary: &str) -> Option<u32> {
    let number = summary.rsplit(": ").next()?.split_whitespace().next()?;
    let (whole, tenth) = number.split_once('.')?;
    Some(whole.parse::<u32>().ok()? * 10 + tenth.parse::<u32>().ok()?)
}

/// Runs `lintian`, Debian's package checker. Other distributions do not have it.
pub(super) fn lint(package: &Path) -> Result<()> {
    if process::find("lintian").is_none() {
        println!("dist: lintian is not installed, so its rules are not checked");
        return Ok(());
    }
    let output = Command::new("lintian")
        .args(["--fail-on", "error"])
        .arg(package)
        .output()
        .context("start lintian")?;
    print!("{}", String::from_utf8_lossy(&output.stdout));
    if !output.status.success() {
        bail!("lintian found errors");
    }
    println!("dist: lintian found no errors");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exposure_is_parsed() {
        assert_eq!(
            exposure_tenths("→ Overall exposure level for blixard.service: 5.1 MEDIUM :-|"),
            Some(51)
        );
        assert_eq!(
            exposure_tenths("→ Overall exposure level for blixard.service: 10.0 DANGEROUS"),
            Some(100)
        );
        assert_eq!(exposure_tenths("nothing"), None);
    }
}
