//! `blixard doctor --test`: runs a tiny guest through the steps that a user's data depends on.
//!
//! The guest has a few instructions. It counts in its memory and writes each count to its disk. So a point, the content
//! of the disk at one instant, shows whether the guest executes, and whether it has kept its memory.

mod arm;
mod pc;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use blixard_core::{RouterConfig, VmId};
use blixard_hypervisor::{
    BaseDisk, Disk, DiskFormat, Launch, LogPosition, NetworkCard, Piece, VmState,
};
use blixard_router::control::{Connection, StartError};

use super::Finding;
use super::abilities::{HostProbe, start_router};

const DISK_BYTES: usize = 1 << 20;
const SECTOR_BYTES: usize = 512;
/// Interval at which the guest is checked.
const POLL: Duration = Duration::from_millis(50);
/// Control characters that the guest prints at its boot, and after each write. No firmware prints them.
const BOOTED: u8 = 0x02;
const WRITTEN: u8 = 0x06;

/// Step of the test. On success, it returns the text of its finding.
type Step<'a> = fn(&mut TestGuest<'a>) -> anyhow::Result<&'static str>;

struct TestGuest<'a> {
    probe: &'a HostProbe,
    id: VmId,
    launch: Launch,
    /// Position of the count on the disk.
    count_at: usize,
    /// Time limit for each wait for the guest.
    timeout: Duration,
    router: Option<Connection>,
    is_interrupted: &'a AtomicBool,
}

/// Runs the test with a driver of its own, and returns a finding for each step. The caller deletes the driver's folder.
pub(super) fn run(probe: &HostProbe, is_interrupted: &AtomicBool) -> Vec<Finding> {
    // The id names the guest's control group, so two tests must not share it.
    let id = VmId(u128::from(std::process::id()).to_be_bytes());
    let mut launch = Launch::new(id.to_string(), "blixard-test", 1, pc::MEMORY_MIB);
    launch
        .network_cards
        .push(NetworkCard::new([0x52, 0x54, 0, 0, 0, 1]));
    let mut guest = TestGuest {
        probe,
        id,
        launch,
        count_at: pc::COUNT_AT,
        timeout: pc::TIMEOUT,
        router: None,
        is_interrupted,
    };

    let mut found = Vec::new();
    // A failure here does not end the test, because the other steps also work in the user-mode network.
    guest.take("router", TestGuest::start_router, &mut found);
    let steps: [(&str, Step<'_>); 4] = [
        ("boot", TestGuest::boot),
        ("snapshot", TestGuest::snapshot),
        ("suspend", TestGuest::suspend),
        ("resume", TestGuest::resume),
    ];
    for (name, step) in steps {
        if !guest.take(name, step, &mut found) {
            break;
        }
    }
    guest.take("removal", TestGuest::remove, &mut found);
    found
}

impl<'a> TestGuest<'a> {
    /// Takes a step, and returns true if it has succeeded.
    fn take(&mut self, name: &str, step: Step<'a>, found: &mut Vec<Finding>) -> bool {
        let begun = Instant::now();
        let result = step(self);
        found.push(match &result {
            Ok(shown) => Finding::ok(name, format!("{shown} ({} ms)", begun.elapsed().as_millis())),
            Err(error) => Finding::failure(
                name,
                format!("{error:#}"),
                "correct this before the host gets VMs; if the cause is unclear, put this output into a bug report",
            ),
        });
        result.is_ok()
    }

    fn start_router(&mut self) -> anyhow::Result<&'static str> {
        let command = self
            .probe
            .router
            .as_ref()
            .context("this node has no real guests")?;
        let folder = self.probe.folder.join("router");
        match start_router(command, &folder, RouterConfig::for_one_guest(self.id)) {
            Ok(router) => self.router = Some(router),
            Err(StartError::Unsupported(reason) | StartError::Failed(reason)) => bail!(reason),
        }
        self.launch.network_cards[0].router = Some(folder);
        Ok("a router has started, with the rules for a guest")
    }

    fn boot(&mut self) -> anyhow::Result<&'static str> {
        let image = if self
            .probe
            .driver
            .migrator()
            .hypervisor()?
            .architecture
            .is_arm()
        {
            self.launch.uefi = true;
            self.launch.memory_mib = arm::MEMORY_MIB;
            self.count_at = arm::COUNT_AT;
            self.timeout = arm::TIMEOUT;
            arm::image().context("make the guest's image")?
        } else {
            pc::image()
        };
        let path = self.probe.folder.join("image");
        std::fs::write(&path, image).context("write the guest's image")?;
        let base = BaseDisk {
            path,
            format: DiskFormat::Raw,
            lazy: None,
        };
        self.launch.disks.push(Disk::new(Some(base), None));

        self.probe.driver.start(&self.launch)?;
        self.await_write()?;
        Ok("a guest has booted, and writes to its disk")
    }

    fn snapshot(&mut self) -> anyhow::Result<&'static str> {
        self.check_point()?;
        self.await_write().context("after the snapshot")?;
        Ok("a snapshot has the writes of the running guest")
    }

    fn suspend(&mut self) -> anyhow::Result<&'static str> {
        self.probe.driver.migrator().suspend(&self.launch.vm)?;
        self.check_point()?;
        Ok("the guest's memory is saved, and its disk is complete")
    }

    fn resume(&mut self) -> anyhow::Result<&'static str> {
        self.launch.resumes_run = Some(self.launch.run);
        self.launch.run += 1;
        self.probe.driver.start(&self.launch)?;
        self.await_write()?;
        ensure!(self.printed(BOOTED)? == 1, "the guest has booted again");
        self.check_point()?;
        Ok("the guest continues with its memory")
    }

    fn remove(&mut self) -> anyhow::Result<&'static str> {
        let removed = self.probe.driver.remove(&self.launch.vm);
        if let Some(router) = self.router.take() {
            router.stop().context("end the router")?;
        }
        removed?;
        Ok("the guest and its router have ended")
    }

    /// Returns how often the guest has printed `byte` on its console, in all its runs.
    fn printed(&self, byte: u8) -> anyhow::Result<usize> {
        let log = self
            .probe
            .driver
            .read_log(&self.launch.vm, LogPosition(0), DISK_BYTES)?;
        Ok(log.bytes.iter().filter(|printed| **printed == byte).count())
    }

    fn await_write(&self) -> anyhow::Result<()> {
        let before = self.printed(WRITTEN)?;
        let deadline = Instant::now() + self.timeout;
        while self.printed(WRITTEN)? == before {
            for vm in self.probe.driver.list()? {
                if let VmState::Exited { reason, .. } = vm.state {
                    bail!("the guest has ended: {reason}");
                }
            }
            ensure!(
                !self.is_interrupted.load(Ordering::Relaxed),
                "the test was interrupted"
            );
            ensure!(
                Instant::now() < deadline,
                "the guest has written nothing for {} s",
                self.timeout.as_secs()
            );
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Checks that a point has each write that the guest has confirmed before.
    fn check_point(&self) -> anyhow::Result<()> {
        let confirmed = self.printed(WRITTEN)?;
        let mut count = 0;
        self.probe
            .driver
            .read_point(&self.launch, None, &mut |piece| {
                if let Piece::Data(0, content) = piece
                    && let Some(&[low, high]) = content.get(self.count_at..self.count_at + 2)
                {
                    count = usize::from(u16::from_le_bytes([low, high]));
                }
                Ok(())
            })?;
        ensure!(
            count >= confirmed,
            "the disk has {count} of the guest's {confirmed} writes"
        );
        Ok(())
    }
}
