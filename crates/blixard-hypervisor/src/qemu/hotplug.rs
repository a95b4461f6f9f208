//! Adds CPUs and memory to a running QEMU, and keeps the machine record equal to its hardware.

use std::io;

use super::machine::{Dimm, Machine, PluggedCpu};
use crate::qmp::Session;
use crate::qmp::commands::{
    AddCpu, AddDimm, AddMemory, CpuSlot, GetMemoryLimits, ObjectDel, QueryAcpiOspmStatus,
    QueryCpusFast, QueryHotpluggableCpus, QueryMemoryDevices, QueryMemorySizeSummary,
};

/// Unit in which Linux takes new memory.
const MEMORY_STEP_MIB: u64 = 128;
/// Beginning of the paths of added devices. The CPUs that belong to the machine itself have other paths.
const ADDED_DEVICES: &str = "/machine/peripheral";

/// CPUs and memory of a running QEMU.
#[derive(Debug, Clone)]
pub(super) struct Hardware {
    vcpus: usize,
    /// Slots without a CPU, the next one first.
    free_cpu_slots: Vec<CpuSlot>,
    memory_mib: u64,
    memory_mib_max: u64,
    has_free_memory_slot: bool,
}

impl Hardware {
    pub(super) fn read(monitor: &mut Session) -> io::Result<Self> {
        // Machines without room refuse these three commands.
        let cpu_slots = cpu_slots(monitor).unwrap_or_default();
        let acpi_slots = monitor.execute(&QueryAcpiOspmStatus {}).unwrap_or_default();
        let limits = monitor.execute(&GetMemoryLimits {
            path: "/machine",
            property: "memory",
        });

        let sizes = monitor.execute(&QueryMemorySizeSummary {})?;
        let dimms = monitor.execute(&QueryMemoryDevices {})?.len();
        Ok(Self {
            vcpus: monitor.execute(&QueryCpusFast {})?.len(),
            free_cpu_slots: cpu_slots
                .into_iter()
                .filter(|slot| slot.qom_path.is_none())
                .collect(),
            memory_mib: (sizes.base_memory >> 20) + (sizes.plugged_memory >> 20),
            // QEMU before 7.1 does not tell its limit, and refuses a DIMM beyond it.
            memory_mib_max: limits.map_or(u64::MAX, |limits| limits.max_size >> 20),
            has_free_memory_slot: acpi_slots
                .iter()
                .filter(|slot| slot.slot_type == "DIMM")
                .count()
                > dimms,
        })
    }
}

/// Returns all slots for CPUs, in the order in which they are filled.
fn cpu_slots(monitor: &mut Session) -> io::Result<Vec<CpuSlot>> {
    let mut slots = monitor.execute(&QueryHotpluggableCpus {})?;
    slots
        .sort_by_key(|slot| ["socket-id", "core-id"].map(|name| slot.address.0.get(name).copied()));
    Ok(slots)
}

/// Hardware that has to be added.
#[derive(Debug, PartialEq)]
pub(super) struct Missing {
    cpus: Vec<CpuSlot>,
    memory_mib: u64,
    /// Id of the backend of the new memory. Memory only grows, so the new total makes it unique.
    backend: String,
}

impl Missing {
    /// Returns the hardware that a guest lacks for a size, or the reason why it cannot get that.
    pub(super) fn of(has: &Hardware, vcpus: u32, memory_mib: u64) -> Result<Self, &'static str> {
        const NO_ROOM: &str = "the guest was started without room for this size";
        let (Some(more_vcpus), Some(more_mib)) = (
            (vcpus as usize).checked_sub(has.vcpus),
            memory_mib.checked_sub(has.memory_mib),
        ) else {
            return Err("a running guest cannot shrink");
        };
        if more_mib > 0 && !(has.has_free_memory_slot && memory_mib <= has.memory_mib_max) {
            return Err(NO_ROOM);
        }
        if !more_mib.is_multiple_of(MEMORY_STEP_MIB) {
            return Err("the memory of a running guest grows in steps of 128 MiB");
        }

        let cpus = has
            .free_cpu_slots
            .get(..more_vcpus)
            .ok_or(NO_ROOM)?
            .to_vec();
        Ok(Self {
            cpus,
            memory_mib: more_mib,
            backend: format!("memory{memory_mib}"),
        })
    }

    pub(super) fn plug(self, monitor: &mut Session) -> io::Result<()> {
        if self.memory_mib > 0 {
            // An interrupted call may have added the backend, but not its DIMM.
            let _ = monitor.execute(&ObjectDel {
                id: self.backend.clone(),
            });
            monitor.execute(&AddMemory {
                qom_type: "memory-backend-ram",
                id: self.backend.clone(),
                size: self.memory_mib << 20,
            })?;
            monitor.execute(&AddDimm {
                driver: "pc-dimm",
                memdev: self.backend,
            })?;
        }
        for CpuSlot {
            driver, address, ..
        } in self.cpus
        {
            monitor.execute(&AddCpu { driver, address })?;
        }
        Ok(())
    }
}

/// Returns a machine with the CPUs and DIMMs that its QEMU has got since its start. QEMU chooses their addresses, and an
/// interrupted call may have added some, so the lists come from QEMU.
pub(super) fn with_plugged_hardware(
    mut machine: Machine,
    monitor: &mut Session,
) -> io::Result<Machine> {
    if machine.vcpus_max.is_some() {
        let mut added = Vec::new();
        for slot in cpu_slots(monitor)? {
            if slot
                .qom_path
                .is_some_and(|path| path.starts_with(ADDED_DEVICES))
            {
                added.push(PluggedCpu {
                    driver: slot.driver,
                    address: slot.address,
                });
            }
        }
        machine.plugged_cpus = added;
    }

    let dimms = monitor
        .execute(&QueryMemoryDevices {})?
        .into_iter()
        .map(|device| Dimm {
            backend: device
                .data
                .memdev
                .rsplit('/')
                .next()
                .unwrap_or_default()
                .to_owned(),
            bytes: device.data.size,
            slot: device.data.slot,
            address: device.data.addr,
        });
    machine.dimms = dimms.collect();

    // A guest may have taken over its QEMU. A comma in one of these names would add options to a later command line.
    if !machine.plugged_cpus.iter().all(is_plain_cpu)
        || !machine.dimms.iter().all(|dimm| is_plain(&dimm.backend))
    {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "QEMU lists a CPU or DIMM with an invalid name",
        ));
    }
    Ok(machine)
}

fn is_plain(name: &str) -> bool {
    name.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

fn is_plain_cpu(cpu: &PluggedCpu) -> bool {
    is_plain(&cpu.driver)
        && cpu.driver.ends_with("-cpu")
        && cpu.address.0.keys().all(|name| is_plain(name))
}

#[cfg(test)]
mod tests;
