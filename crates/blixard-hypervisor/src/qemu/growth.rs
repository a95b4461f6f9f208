//! Adds processors and memory to a running guest.
//!
//! QEMU needs room for them from its start. It announces new hardware by ACPI, but most guests leave it switched off,
//! so the guest agent switches it on. The recorded spec changes only when the guest reports that it uses everything.

use std::io;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::QemuDriver;
use super::guest_agent::items;
use super::live::{agent, monitor, recorded_spec};
use crate::driver::GuestError;
use crate::folder::Folder;
use crate::host::cgroup;
use crate::qmp::Session;
use crate::spec::LaunchSpec;

/// Least memory of a guest that gets room. Linux sets 64 MiB aside when it may get memory above 4 GiB.
const ROOM_FROM_MIB: u64 = 1024;
/// Most processors that there is room for. Linux sets memory aside for each.
const VCPUS_MAX: u32 = 64;
/// Most memory that there is room for, and the bits of an address that it needs together with the PCI devices.
const MEMORY_MIB_MAX: u64 = 256 << 10;
const ADDRESS_BITS_MIN: u32 = 39;
/// Number of times that memory can be added.
pub(super) const MEMORY_SLOTS: u32 = 16;
/// Unit in which Linux takes new memory.
const MEMORY_STEP_MIB: u64 = 128;
/// Time limit for a guest to use its new hardware, and the interval at which it is asked.
const ONLINE_TIMEOUT: Duration = Duration::from_secs(15);
const ONLINE_POLL: Duration = Duration::from_millis(100);

/// Size up to which guests can grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Room {
    pub(super) vcpus: u32,
    pub(super) memory_mib: u64,
}

impl Room {
    /// Returns the room on a host of this size, whose processors are described by the text of `/proc/cpuinfo`.
    pub(super) fn on_host(cores: u32, memory_mib: u64, cpuinfo: &str) -> Self {
        let sizes = cpuinfo.lines().find_map(|line| line.strip_prefix("address sizes")?.split_once(':'));
        let bits = sizes.and_then(|(_, sizes)| sizes.split_whitespace().next()?.parse::<u32>().ok());
        let memory_mib = if bits >= Some(ADDRESS_BITS_MIN) { memory_mib.min(MEMORY_MIB_MAX) } else { 0 };
        Self { vcpus: cores.min(VCPUS_MAX), memory_mib }
    }

    /// Returns the room of a guest, which is none for a small one.
    pub(super) fn of(self, spec: &LaunchSpec) -> Self {
        if spec.memory_mib >= ROOM_FROM_MIB { self } else { Self::default() }
    }
}

impl QemuDriver {
    pub(super) fn grow_running(&self, vm: &str, vcpus: u32, memory_mib: u64) -> Result<(), GuestError> {
        let vm_lock = self.root.vm_lock(vm);
        let lock = || vm_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let (folder, run) = {
            let (_locked, folder) = (lock(), self.running(vm)?);
            let spec = recorded_spec(&folder)?;
            if (spec.vcpus, spec.memory_mib) == (vcpus, memory_mib) {
                return Ok(());
            }
            let run = folder.guard().map_err(io::Error::other)?.map(|record| record.hypervisor);
            self.plug(&folder, &LaunchSpec { vcpus, memory_mib, ..spec })?;
            (folder, run)
        };
        // The wait depends on the guest, so it must not delay an order to stop it.
        wait_until_online(&folder, vcpus, memory_mib)?;
        let _locked = lock();
        if folder.guard().map_err(io::Error::other)?.map(|record| record.hypervisor) != run {
            return Err(GuestError::NotRunning);
        }
        Ok(folder.write_spec(&LaunchSpec { vcpus, memory_mib, ..recorded_spec(&folder)? })?)
    }

    /// Gives QEMU the hardware that it lacks for a spec. Changes nothing unless all of it is possible.
    fn plug(&self, folder: &Folder, spec: &LaunchSpec) -> Result<(), GuestError> {
        let has_agent = agent(folder)?.is_some();
        let mut monitor = monitor(folder)?;
        let missing = Missing::of(&Hardware::read(&mut monitor)?, spec).map_err(GuestError::NeedsRestart)?;
        if !has_agent {
            return Err(GuestError::NeedsRestart("only a guest with a running guest agent can grow"));
        }
        // This raises the limits of the existing group. On a host without limits it fails, as it did at the launch.
        let _ = cgroup::create(self.options.cgroup_parent.as_deref(), spec);
        if missing.memory_mib > 0 {
            let memory = format!("memory{}", spec.memory_mib);
            // An earlier call may have ended between the two commands.
            let _ = monitor.execute("object-del", json!({ "id": memory }));
            let backend = json!({ "qom-type": "memory-backend-ram", "id": memory, "size": missing.memory_mib << 20 });
            monitor.execute("object-add", backend)?;
            monitor.execute("device_add", json!({ "driver": "pc-dimm", "memdev": memory }))?;
        }
        for processor in missing.processors {
            monitor.execute("device_add", processor)?;
        }
        Ok(())
    }
}

/// Processors and memory of a running QEMU.
#[derive(Debug, Clone)]
struct Hardware {
    vcpus: usize,
    /// Arguments of `device_add` for each processor that can be added, the next one first.
    free_processors: Vec<Value>,
    memory_mib: u64,
    memory_mib_max: u64,
    has_free_slot: bool,
}

impl Hardware {
    fn read(monitor: &mut Session) -> io::Result<Self> {
        let vcpus = items(&monitor.execute("query-cpus-fast", json!({}))?).count();
        // Machines without room refuse these two commands.
        let cpu_slots = monitor.execute("query-hotpluggable-cpus", json!({})).unwrap_or_default();
        let slots = monitor.execute("query-acpi-ospm-status", json!({})).unwrap_or_default();
        let device = |place: &Value| {
            let mut device = place["props"].clone();
            device["driver"] = place["type"].clone();
            device
        };
        let mut free_processors: Vec<_> = items(&cpu_slots).filter(|it| it["qom-path"].is_null()).map(device).collect();
        free_processors.sort_by_key(|device| ["socket-id", "core-id"].map(|name| device[name].as_u64()));
        let sizes = monitor.execute("query-memory-size-summary", json!({}))?;
        let limits = monitor.execute("qom-get", json!({ "path": "/machine", "property": "memory" }));
        let mib = |bytes: &Value| bytes.as_u64().unwrap_or(0) >> 20;
        let used_slots = items(&monitor.execute("query-memory-devices", json!({}))?).count();
        Ok(Self {
            vcpus,
            free_processors,
            memory_mib: mib(&sizes["base-memory"]) + mib(&sizes["plugged-memory"]),
            memory_mib_max: mib(&limits.unwrap_or_default()["max-size"]),
            has_free_slot: items(&slots).filter(|slot| slot["slot-type"] == "DIMM").count() > used_slots,
        })
    }
}

/// Hardware that has to be added.
#[derive(Debug, PartialEq)]
struct Missing {
    processors: Vec<Value>,
    memory_mib: u64,
}

impl Missing {
    /// Returns what a guest lacks for a spec, or the reason why it cannot get that.
    fn of(has: &Hardware, spec: &LaunchSpec) -> Result<Self, &'static str> {
        const NO_ROOM: &str = "the guest was started without room for this size";
        let more = (spec.vcpus as usize).checked_sub(has.vcpus).zip(spec.memory_mib.checked_sub(has.memory_mib));
        let (vcpus, memory_mib) = more.ok_or("a running guest cannot shrink")?;
        if memory_mib > 0 && !(has.has_free_slot && spec.memory_mib <= has.memory_mib_max) {
            return Err(NO_ROOM);
        }
        if !memory_mib.is_multiple_of(MEMORY_STEP_MIB) {
            return Err("the memory of a running guest grows in steps of 128 MiB");
        }
        Ok(Self { processors: has.free_processors.get(..vcpus).ok_or(NO_ROOM)?.to_vec(), memory_mib })
    }
}

fn wait_until_online(folder: &Folder, vcpus: u32, memory_mib: u64) -> Result<(), GuestError> {
    let deadline = Instant::now() + ONLINE_TIMEOUT;
    loop {
        let attempt = || {
            let mut agent = agent(folder)?.ok_or_else(|| io::Error::other("its agent has ended"))?;
            let processors = switch_on(&mut agent, "vcpus", "logical-id")?;
            let blocks = switch_on(&mut agent, "memory-blocks", "phys-index")?;
            let block_bytes = agent.execute("guest-get-memory-block-info", json!({}))?["size"].as_u64().unwrap_or(0);
            let has_mib = blocks.saturating_mul(block_bytes) >> 20;
            if processors < vcpus.into() || has_mib < memory_mib {
                return Err(io::Error::other(format!("it has {processors} processors and {has_mib} MiB")).into());
            }
            Ok::<_, GuestError>(())
        };
        match attempt() {
            Err(_) if Instant::now() < deadline => std::thread::sleep(ONLINE_POLL),
            Err(error) => return Err(GuestError::NotTaken(error.to_string())),
            Ok(()) => return Ok(()),
        }
    }
}

/// Switches on all processors or all blocks of memory, which the agent numbers by the field `id`. Returns how many were
/// on before.
fn switch_on(agent: &mut Session, what: &str, id: &str) -> io::Result<u64> {
    let all = agent.execute(&format!("guest-get-{what}"), json!({}))?;
    let (on, off): (Vec<&Value>, Vec<_>) = items(&all).partition(|item| item["online"] == true);
    if !off.is_empty() {
        let wanted: Vec<Value> = off.iter().map(|item| json!({ id: item[id], "online": true })).collect();
        let argument = if what == "vcpus" { what } else { "mem-blks" };
        agent.execute(&format!("guest-set-{what}"), json!({ argument: wanted }))?;
    }
    Ok(on.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::tests::sample;

    #[test]
    fn a_guest_grows_only_if_all_of_the_change_is_possible() {
        let has = Hardware {
            vcpus: 2,
            free_processors: vec![json!("third"), json!("fourth")],
            memory_mib: 1024,
            memory_mib_max: 4096,
            has_free_slot: true,
        };
        let missing = |has, vcpus, memory_mib| Missing::of(has, &LaunchSpec { vcpus, memory_mib, ..sample() });
        assert_eq!(missing(&has, 3, 4096), Ok(Missing { processors: vec![json!("third")], memory_mib: 3072 }));
        let full = Hardware { has_free_slot: false, ..has.clone() };
        assert_eq!(missing(&full, 2, 1024), Ok(Missing { processors: vec![], memory_mib: 0 }));
        for (has, vcpus, memory_mib, reason) in [
            (&has, 1, 2048, "shrink"),
            (&has, 3, 512, "shrink"),
            (&has, 5, 2048, "room"),
            (&has, 3, 4224, "room"),
            (&full, 3, 2048, "room"),
            (&has, 3, 1100, "steps"),
        ] {
            assert!(missing(has, vcpus, memory_mib).is_err_and(|text| text.contains(reason)), "{vcpus} {memory_mib}");
        }
    }

    #[test]
    fn room_for_memory_needs_long_addresses() {
        let room = |bits: &str| Room::on_host(96, 1 << 20, &format!("fpu\t: yes\naddress sizes\t: {bits}\n"));
        assert_eq!(room("39 bits physical, 48 bits virtual"), Room { vcpus: 64, memory_mib: 256 << 10 });
        assert_eq!([room("36 bits physical, 48 bits virtual").memory_mib, room("").memory_mib], [0, 0]);
    }
}
