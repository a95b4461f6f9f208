//! Grows a running guest.
//!
//! QEMU needs room for more CPUs and memory from its start. It announces new hardware by ACPI, but most guests leave it
//! switched off, so the guest agent switches it on. The machine record changes with the hardware. The recorded launch
//! changes only when the guest reports that it uses everything.

use std::io;
use std::time::{Duration, Instant};

use super::QemuDriver;
use super::hotplug::{Hardware, Missing, with_plugged_hardware};
use super::live::recorded_launch;
use super::machine::Machine;
use crate::driver::GuestError;
use crate::folder::Folder;
use crate::host::cgroup;
use crate::identity::ProcessIdentity;
use crate::launch::Launch;
use crate::qmp::Session;
use crate::qmp::agent::{
    GuestGetMemoryBlockInfo, GuestGetMemoryBlocks, GuestGetVcpus, GuestSetMemoryBlocks,
    GuestSetVcpus, MemoryBlock, Vcpu,
};
use crate::sessions::{agent, monitor};

/// Time limit for a guest to use its new hardware, and the interval at which it is asked.
const ONLINE_TIMEOUT: Duration = Duration::from_secs(15);
const ONLINE_POLL: Duration = Duration::from_millis(100);

impl QemuDriver {
    pub(super) fn grow_running(
        &self,
        vm: &str,
        vcpus: u32,
        memory_mib: u64,
    ) -> Result<(), GuestError> {
        let vm_lock = self.root.vm_lock(vm);
        let (folder, hypervisor) = {
            let _locked = vm_lock.lock();
            let folder = self.running(vm)?;
            let launch = recorded_launch(&folder)?;
            if (launch.vcpus, launch.memory_mib) == (vcpus, memory_mib) {
                return Ok(());
            }
            let hypervisor = hypervisor_of(&folder)?;
            self.plug(
                &folder,
                &Launch {
                    vcpus,
                    memory_mib,
                    ..launch
                },
            )?;
            (folder, hypervisor)
        };

        // The wait depends on the guest, so it must not delay a request to stop it.
        wait_until_online(&folder, vcpus, memory_mib)?;

        let _locked = vm_lock.lock();
        // The guest may have been restarted meanwhile.
        if hypervisor_of(&folder)? != hypervisor {
            return Err(GuestError::NotRunning);
        }
        Ok(folder.write_launch(&Launch {
            vcpus,
            memory_mib,
            ..recorded_launch(&folder)?
        })?)
    }

    /// Gives QEMU the hardware that it lacks for a launch. Changes nothing unless all of it is possible.
    fn plug(&self, folder: &Folder, launch: &Launch) -> Result<(), GuestError> {
        let has_agent = agent(folder)?.is_some();
        let mut monitor = monitor(folder)?;
        let missing = Missing::of(
            &Hardware::read(&mut monitor)?,
            launch.vcpus,
            launch.memory_mib,
        );
        let missing = missing.map_err(GuestError::NeedsRestart)?;
        if !has_agent {
            return Err(GuestError::NeedsRestart(
                "only a guest with a running guest agent can grow",
            ));
        }
        let machine = Machine::read(folder)?;

        // This raises the limits of the existing group. On a host without limits it fails, as it did at the launch.
        let _ = cgroup::create(self.options.cgroup_parent.as_deref(), launch);
        let plugged = missing.plug(&mut monitor);

        // A part of the hardware may have been added before an error.
        let recorded = match machine {
            Some(machine) => with_plugged_hardware(machine, &mut monitor)
                .and_then(|machine| machine.write(folder)),
            None => Ok(()),
        };
        Ok(plugged.and(recorded)?)
    }
}

fn hypervisor_of(folder: &Folder) -> io::Result<Option<ProcessIdentity>> {
    let record = folder.guard().map_err(io::Error::other)?;
    Ok(record.map(|record| record.hypervisor))
}

fn wait_until_online(folder: &Folder, vcpus: u32, memory_mib: u64) -> Result<(), GuestError> {
    let deadline = Instant::now() + ONLINE_TIMEOUT;
    loop {
        match switch_on_all(folder, vcpus, memory_mib) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(ONLINE_POLL),
            Err(error) => return Err(GuestError::NotTaken(error.to_string())),
            Ok(()) => return Ok(()),
        }
    }
}

/// Switches on the hardware of a guest. Fails unless the guest already uses this many CPUs and this much memory.
fn switch_on_all(folder: &Folder, vcpus: u32, memory_mib: u64) -> Result<(), GuestError> {
    let mut agent = agent(folder)?.ok_or_else(|| io::Error::other("its agent has ended"))?;
    let has_vcpus = switch_on_vcpus(&mut agent)?;
    let has_mib = switch_on_memory(&mut agent)?;
    if has_vcpus < vcpus as usize || has_mib < memory_mib {
        let reason = format!("it has {has_vcpus} processors and {has_mib} MiB");
        return Err(io::Error::other(reason).into());
    }
    Ok(())
}

/// Switches on all CPUs of a guest. Returns the number of those that were on before.
fn switch_on_vcpus(agent: &mut Session) -> io::Result<usize> {
    let (on, off): (Vec<_>, Vec<_>) = agent
        .execute(&GuestGetVcpus {})?
        .into_iter()
        .partition(|vcpu| vcpu.online);
    if !off.is_empty() {
        let vcpus = off
            .into_iter()
            .map(|vcpu| Vcpu {
                online: true,
                ..vcpu
            })
            .collect();
        agent.execute(&GuestSetVcpus { vcpus })?;
    }
    Ok(on.len())
}

/// Switches on all memory of a guest. Returns the MiB that were on before.
fn switch_on_memory(agent: &mut Session) -> io::Result<u64> {
    let blocks = agent.execute(&GuestGetMemoryBlocks {})?;
    let (on, off): (Vec<_>, Vec<_>) = blocks.into_iter().partition(|block| block.online);
    if !off.is_empty() {
        let mem_blks = off
            .into_iter()
            .map(|block| MemoryBlock {
                online: true,
                ..block
            })
            .collect();
        agent.execute(&GuestSetMemoryBlocks { mem_blks })?;
    }
    let block_bytes = agent.execute(&GuestGetMemoryBlockInfo {})?.size;
    Ok((on.len() as u64).saturating_mul(block_bytes) >> 20)
}
