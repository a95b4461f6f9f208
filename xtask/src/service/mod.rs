//! `cargo xtask service`: tests the package under a real systemd, in a Debian guest without a network.
//!
//! `install.sh` puts the packages on the guest's disk. There `check.sh` does what an admin would, across a reboot.

pub(crate) mod devices;
pub(crate) mod kvm;

use crate::cluster::{self, Profile};
use crate::interrupt::Interrupt;
use crate::process;
use crate::{dist, guest, releases, setup, workspace_root};
use anyhow::{Context, Result, ensure};
use blixard_lab::KillOnDrop;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Debian release of the deep check. Its systemd 252 lacks `DelegateSubgroup=` and `RestartSteps=`.
pub const RELEASE: &str = "bookworm";
/// Dependencies of the package. The guest cannot download them.
const DEPENDENCIES: &[&str] = &["iproute2", "nftables", "qemu-system-x86", "qemu-utils"];
const INSTALL: &str = include_str!("install.sh");
const FUNCTIONS: &str = include_str!("functions.sh");
/// Last line of a check that has passed.
const PASSED: &str = "service: passed";
/// Longest time without output of the check. It is above the check's own time limits, which give better messages.
const SILENCE_MAX: Duration = Duration::from_secs(20 * 60);
const POLL: Duration = Duration::from_secs(1);

/// Runs the test in a guest of this Debian release.
pub fn run(release: &str) -> Result<()> {
    let host = Host {
        name: "service",
        release,
        packages: DEPENDENCIES,
        script: include_str!("check.sh"),
        qemu: "qemu-system-x86_64".into(),
        arguments: &["-smp", "2", "-m", "1536"],
        kernel_arguments: "",
    };
    host.run(|files| {
        let program = cluster::blixard(Profile::Dev)?;
        write_old_deb(files)?;
        dist::write_test_releases(&program, files)
    })
}

/// Writes the package of the last release into a folder, as `old.deb`.
pub(crate) fn write_old_deb(folder: &Path) -> Result<()> {
    let old = releases::LAST.build()?;
    dist::package::write_test_deb(&old.source, &old.program, &folder.join("old.deb"))
}

/// An emulated Debian host that runs a script at each boot.
struct Host<'a> {
    /// Name of its folder in `target`.
    name: &'a str,
    release: &'a str,
    packages: &'a [&'a str],
    script: &'a str,
    /// QEMU that emulates it, with the arguments for its processor and memory.
    qemu: PathBuf,
    arguments: &'a [&'a str],
    kernel_arguments: &'a str,
}

impl Host<'_> {
    /// Runs the host until it powers off. `add_files` fills the folder of the script.
    fn run(&self, add_files: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "preparing the guest's disk needs root"
        );
        setup::install_missing(&[setup::BOOT, setup::PACKAGE, setup::CLOUD_IMAGE].concat())?;
        let image = guest::cloud::image(self.release, self.packages)?;
        let dir = workspace_root().join("target").join(self.name);
        // An earlier run leaves its logs here.
        let _ = fs::remove_dir_all(&dir);

        let files = dir.join("check");
        fs::create_dir_all(&files).with_context(|| format!("create {}", files.display()))?;
        fs::write(files.join("check.sh"), [FUNCTIONS, self.script].concat())?;
        fs::write(files.join("guest.raw"), boot_sector_disk())?;
        add_files(&files)?;
        process::output(
            Command::new("unshare")
                .args(["--mount", "sh", "-euc", INSTALL, "sh"])
                .arg(&image.disk)
                .arg(&dir)
                .arg(self.kernel_arguments),
        )?;

        let started = Instant::now();
        let passed = run_guest(self, &dir);
        for disk in ["root.raw", "data.raw"] {
            fs::remove_file(dir.join(disk)).with_context(|| format!("delete {disk}"))?;
        }
        passed.with_context(|| {
            format!(
                "the guest's console is in {}",
                dir.join("console.log").display()
            )
        })?;
        println!("service: the guest took {} s", started.elapsed().as_secs());
        Ok(())
    }
}

/// Returns a disk whose boot sector writes a line to the serial port and halts. Linux would take minutes to boot under
/// two emulators.
pub fn boot_sector_disk() -> Vec<u8> {
    // cli, because the BIOS writes its own text in a timer interrupt; mov dx, 0x3f8
    let mut disk = vec![0xfa, 0xba, 0xf8, 0x03];
    for byte in b"GUEST-RUNS\n" {
        // mov al, byte; out dx, al
        disk.extend([0xb0, *byte, 0xee]);
    }
    // hlt; jmp back
    disk.extend([0xf4, 0xeb, 0xfd]);

    disk.resize(1 << 20, 0);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk
}

/// Runs the guest until it powers off, and prints the output of the check meanwhile.
fn run_guest(host: &Host<'_>, dir: &Path) -> Result<()> {
    let interrupt = Interrupt::listen()?;
    let mut command = Command::new("unshare");
    // Always emulated: on some hosts that are VMs themselves, KVM opens but runs no guest.
    command.arg("--net").arg(&host.qemu).args(host.arguments);
    command.args(["-machine", "q35,accel=tcg"]);
    command.args([
        "-nic",
        "none",
        "-display",
        "none",
        "-serial",
        "file:console.log",
        "-serial",
        "file:check.log",
    ]);
    for disk in ["root.raw", "data.raw"] {
        command.args([
            "-drive",
            &format!("file={disk},format=raw,if=virtio,cache=unsafe"),
        ]);
    }
    let mut qemu = KillOnDrop(
        command
            .current_dir(dir)
            .stdin(Stdio::null())
            .spawn()
            .context("start QEMU")?,
    );

    let mut printed = 0;
    let mut last_output = Instant::now();
    loop {
        let status = qemu.0.try_wait().context("wait for QEMU")?;
        // QEMU may not have created the file yet.
        let output = fs::read(dir.join("check.log")).unwrap_or_default();
        if output.len() > printed {
            print!("{}", String::from_utf8_lossy(&output[printed..]));
            printed = output.len();
            last_output = Instant::now();
        }

        if let Some(status) = status {
            let has_passed = String::from_utf8_lossy(&output)
                .lines()
                .any(|line| line == PASSED);
            ensure!(
                has_passed,
                "the check did not pass, and QEMU ended with {status}"
            );
            return Ok(());
        }
        ensure!(
            last_output.elapsed() < SILENCE_MAX,
            "the guest is silent for {} s",
            SILENCE_MAX.as_secs()
        );
        interrupt.wait(POLL)?;
    }
}
