//! Metrics of the CPU, memory, disk and network use of this host and of its VMs.

use std::sync::atomic::AtomicU64;

use blixard_runtime::metrics::Labels;
use blixard_telemetry::history::{HostReading, VmReading};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Registry, Unit};

/// Returns the value of a gauge, which has a sign.
fn level(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn add_size(registry: &mut Registry, name: &str, help: &str, bytes: u64) {
    registry.register_with_unit(name, help, Unit::Bytes, ConstGauge::new(level(bytes)));
}

fn add_transferred(registry: &mut Registry, name: &str, help: &str, bytes: u64) {
    registry.register_with_unit(name, help, Unit::Bytes, ConstCounter::new(bytes));
}

/// Adds the use of the whole host.
pub(super) fn add_host(registry: &mut Registry, host: &HostReading) {
    if let Some(cpus) = host.cpus {
        let help = "CPUs of the host";
        registry.register("host_cpus", help, ConstGauge::new(level(cpus)));
    }
    if let Some(time) = host.cpu_time {
        let help = "Busy time of all CPUs of the host";
        let seconds = ConstCounter::new(time.as_secs_f64());
        registry.register_with_unit("host_cpu", help, Unit::Seconds, seconds);
    }

    if let Some(memory) = host.memory {
        let help = "Memory of the host";
        add_size(registry, "host_memory_size", help, memory.size_bytes);
        let help = "Memory in use on the host, without caches";
        add_size(registry, "host_memory_used", help, memory.used_bytes);
    }

    if let Some(disk) = host.disk {
        let help = "Size of the file system of the data directory";
        add_size(registry, "host_disk_size", help, disk.size_bytes);
        let help = "Space in use on the file system of the data directory";
        add_size(registry, "host_disk_used", help, disk.used_bytes);
    }
    if let Some(transfers) = host.disk_transfers {
        let help = "Bytes read from all disks of the host";
        add_transferred(registry, "host_disk_read", help, transfers.read_bytes);
        let help = "Bytes written to all disks of the host";
        add_transferred(registry, "host_disk_written", help, transfers.written_bytes);
    }

    let network = host.network;
    let help = "Bytes sent by the network cards of the host";
    add_transferred(registry, "host_network_sent", help, network.sent_bytes);
    let help = "Bytes received by the network cards of the host";
    add_transferred(
        registry,
        "host_network_received",
        help,
        network.received_bytes,
    );
}

/// Adds the use of each running VM, with its name as a label.
pub(super) fn add_vms(registry: &mut Registry, vms: &[VmReading]) {
    let cpus = Family::<Labels<1>, Gauge>::default();
    let cpu_seconds = Family::<Labels<1>, Counter<f64, AtomicU64>>::default();
    let memory = Family::<Labels<1>, Gauge>::default();
    let disk = Family::<Labels<1>, Gauge>::default();
    let sent = Family::<Labels<1>, Counter>::default();
    let received = Family::<Labels<1>, Counter>::default();
    for vm in vms {
        let label = [("vm", vm.name.to_string().into())];
        cpus.get_or_create(&label).set(level(vm.cpus));
        let seconds = vm.cpu_time.as_secs_f64();
        cpu_seconds.get_or_create(&label).inc_by(seconds);
        memory.get_or_create(&label).set(level(vm.memory_bytes));
        disk.get_or_create(&label).set(level(vm.disk_bytes));
        if let Some(network) = vm.network {
            sent.get_or_create(&label).inc_by(network.sent_bytes);
            received
                .get_or_create(&label)
                .inc_by(network.received_bytes);
        }
    }

    registry.register("vm_cpus", "Virtual CPUs of a running VM", cpus);
    let help = "CPU time of a VM's QEMU process";
    registry.register_with_unit("vm_cpu", help, Unit::Seconds, cpu_seconds);
    let help = "Memory of the host that a VM uses";
    registry.register_with_unit("vm_memory_used", help, Unit::Bytes, memory);
    let help = "Disk space of a running VM, without its image, volumes and snapshots";
    registry.register_with_unit("vm_disk_used", help, Unit::Bytes, disk);
    let help = "Bytes that a guest has sent";
    registry.register_with_unit("vm_network_sent", help, Unit::Bytes, sent);
    let help = "Bytes that a guest has received";
    registry.register_with_unit("vm_network_received", help, Unit::Bytes, received);
}
