//! Counts the instructions of a node with valgrind's cachegrind, for machines whose CPU has no counters.
//!
//! Callgrind can limit its count to an interval, but it is so slow that a node misses its time limits. Cachegrind
//! counts from the start, so an interval is the difference of two snapshots, which `snapshots.c` takes. The programs
//! that a node starts run without valgrind.

use super::preload;
use anyhow::{Context, Result};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use xtask::cluster::Cluster;
use xtask::{process, setup};

/// First version that has `pidfd_open`, with which a node watches its guards.
const VERSION_MIN: (u32, u32) = (3, 21);
const CONDA_PACKAGE: &str = "valgrind=3.27.1";
/// Makes glibc copy and fill memory with vector loops. Valgrind counts `rep movsb` as one instruction for each byte,
/// so a large copy would count about 13 times too much.
const WITHOUT_REP_INSTRUCTIONS: &str = "GLIBC_TUNABLES=\
    glibc.cpu.x86_rep_movsb_threshold=0x7fffffffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffffffff";

/// An installation of valgrind.
pub(super) struct Cachegrind {
    valgrind: PathBuf,
}

impl Cachegrind {
    /// Finds a valgrind that is new enough, or installs that of conda-forge.
    pub(super) fn find() -> Result<Self> {
        if let Some(valgrind) = process::find("valgrind") {
            let banner = process::text(Command::new(&valgrind).arg("--version"))?;
            if version(&banner) >= Some(VERSION_MIN) {
                return Ok(Self { valgrind });
            }
        }
        let (major, minor) = VERSION_MIN;
        let valgrind = setup::from_conda_forge(CONDA_PACKAGE, "valgrind")
            .with_context(|| format!("get the package valgrind, {major}.{minor} or newer"))?;
        Ok(Self { valgrind })
    }

    /// Returns the command that runs a node under cachegrind, with its files in `dir`.
    pub(super) fn wrapper(&self, dir: &Path) -> Result<Vec<String>> {
        let mut wrapper = preload::wrapper(dir, include_str!("snapshots.c"))?;
        wrapper.extend([
            WITHOUT_REP_INSTRUCTIONS.to_owned(),
            self.valgrind.display().to_string(),
            "--tool=cachegrind".to_owned(),
            "--cache-sim=no".to_owned(),
            "--quiet".to_owned(),
            "--vgdb=no".to_owned(),
            // Valgrind runs one thread at a time. Without this, a busy thread keeps the others from running.
            "--fair-sched=yes".to_owned(),
            format!("--cachegrind-out-file={}/cachegrind.%p", dir.display()),
        ]);
        Ok(wrapper)
    }
}

/// Returns the instructions of a node since its start. Writes its profile to `report`, for `cg_annotate`.
pub(super) fn snapshot(cluster: &mut Cluster, pid: u32, report: &Path) -> Result<u64> {
    // Opening a pipe only for writing would block if the node has ended.
    let requests = cluster.dir().join(format!("requests.{pid}"));
    File::options()
        .read(true)
        .write(true)
        .open(&requests)
        .and_then(|mut pipe| pipe.write_all(&[1]))
        .with_context(|| format!("write to {}", requests.display()))?;

    let snapshot = cluster.dir().join(format!("snapshot.{pid}"));
    let profile = cluster.wait_for("cachegrind's counts", |_| Ok(fs::read(&snapshot)?))?;
    fs::remove_file(&snapshot).with_context(|| format!("remove {}", snapshot.display()))?;
    fs::write(report, &profile).with_context(|| format!("write {}", report.display()))?;
    instructions(&String::from_utf8_lossy(&profile))
        .with_context(|| format!("{} has no total of instructions", report.display()))
}

/// Reads the major and minor version from the output of `valgrind --version`.
fn version(banner: &str) -> Option<(u32, u32)> {
    let mut numbers = banner.trim().strip_prefix("valgrind-")?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Reads the total of the event `Ir`. That line is the last, so a profile that is cut off has none.
fn instructions(profile: &str) -> Option<u64> {
    let column = words_after(profile, "events:")?.position(|event| event == "Ir")?;
    words_after(profile, "summary:")?.nth(column)?.parse().ok()
}

fn words_after<'a>(profile: &'a str, label: &str) -> Option<impl Iterator<Item = &'a str>> {
    let rest = profile.lines().find_map(|line| line.strip_prefix(label))?;
    Some(rest.split_whitespace())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instructions_are_read_only_from_a_complete_profile() {
        let head = "cmd: blixard node\nevents: Ir\nfl=???\nfn=main\n0 599\n";
        assert_eq!(instructions(&format!("{head}summary: 599\n")), Some(599));
        assert_eq!(instructions(head), None);
        assert_eq!(instructions("events: Dr Ir\nsummary: 5 7\n"), Some(7));
        assert_eq!(instructions("events: Dr\nsummary: 5\n"), None);
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        assert_eq!(version("valgrind-3.27.1\n"), Some((3, 27)));
        assert!(version("valgrind-3.9.0") < Some(VERSION_MIN));
        assert!(version("valgrind-4.0.0.GIT") > Some(VERSION_MIN));
        assert_eq!(version("command not found"), None);
    }
}
