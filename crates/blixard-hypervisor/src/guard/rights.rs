//! Chooses the user and the rights of a hypervisor.
//!
//! A node that runs as root gives each hypervisor a user of its own, whose id is [`GUEST_USERS_FIRST`] plus the process
//! id of its guard. No other process has that process id while the guard lives. So no two guests on a host share a
//! user, even if they belong to two nodes, and no ids need to be allocated or freed. Such a user owns no file. The
//! guard opens the guest's files and passes them on as descriptors (see `files.rs`), so neither the modes of the parent
//! folders nor the user of an earlier run matter.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};
use nix::unistd::geteuid;
use rustix::thread::CapabilitySet;

use crate::folder::Plan;
use crate::observed::Accelerator;
use crate::process::{Account, Rights};

/// First user id for guests. No distribution, directory service or container manager allocates ids from 1,879,048,192
/// to 2,147,352,575.
const GUEST_USERS_FIRST: u32 = 2_100_000_000;
const KVM: &str = "/dev/kvm";
/// First port that needs no capability, if the kernel setting cannot be read.
const PRIVILEGED_PORTS_END: u16 = 1024;

/// Chooses the rights of a run's hypervisor. The second value is the reason why it shares the node's user, if it does.
pub(super) fn choose(plan: &Plan) -> (Rights, Option<String>) {
    let held =
        rustix::thread::capabilities(None).map_or(CapabilitySet::empty(), |sets| sets.effective);
    let account = account(plan.accelerator, held);
    // A user can publish the same ports whether or not the guest is confined.
    let binds = plan
        .lowest_port
        .is_some_and(|port| port < privileged_ports_end());
    let keeps_bind = binds && held.contains(CapabilitySet::NET_BIND_SERVICE);
    match account {
        Ok(account) => (
            Rights {
                account: Some(account),
                keeps_bind,
            },
            None,
        ),
        Err(reason) => (
            Rights {
                account: None,
                keeps_bind,
            },
            Some(reason),
        ),
    }
}

/// Lets a hypervisor open its IOMMU groups, and lock all memory of its guest for them. Its control group still limits
/// that memory.
pub(super) fn allow_pci_devices(plan: &Plan, rights: &Rights) -> Result<(), String> {
    if plan.vfio_groups.is_empty() {
        return Ok(());
    }
    // Without the right to raise the hard limit, the soft limit is raised to it. If that is too low, QEMU reports the
    // error.
    setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY)
        .or_else(|_| {
            let (_, hard) = getrlimit(Resource::RLIMIT_MEMLOCK)?;
            setrlimit(Resource::RLIMIT_MEMLOCK, hard, hard)
        })
        .map_err(|error| format!("raise the limit of locked memory: {error}"))?;

    let Some(account) = &rights.account else {
        return Ok(());
    };
    for group in &plan.vfio_groups {
        let given = chown(group, Some(account.id), None);
        given.map_err(|error| format!("give {} to the guest's user: {error}", group.display()))?;
    }
    Ok(())
}

/// Takes the IOMMU groups from the user of a hypervisor that has ended, because a later one may get its id.
pub(super) fn take_pci_devices_back(plan: &Plan) {
    for group in plan.vfio_groups.iter().filter(|_| geteuid().is_root()) {
        // The file is gone if the host has its device back.
        let _ = chown(group, Some(0), None);
    }
}

fn account(accelerator: Accelerator, held: CapabilitySet) -> Result<Account, String> {
    if !geteuid().is_root() {
        return Err(
            "the node does not run as root, and only root can give a guest a user of its own"
                .into(),
        );
    }
    if !held.contains(CapabilitySet::SETUID | CapabilitySet::SETGID) {
        return Err("the node runs without the capabilities setuid and setgid".into());
    }
    let id = GUEST_USERS_FIRST + std::process::id();
    for map in ["/proc/self/uid_map", "/proc/self/gid_map"] {
        let text = fs::read_to_string(map).map_err(|error| format!("read {map}: {error}"))?;
        if !maps(&text, id) {
            return Err(format!(
                "the node runs in a user namespace without the user ids from {GUEST_USERS_FIRST} on"
            ));
        }
    }
    let mut groups = vec![];
    if accelerator == Accelerator::Kvm {
        let meta =
            fs::metadata(KVM).map_err(|error| format!("read the metadata of {KVM}: {error}"))?;
        groups.extend(kvm_group(meta.mode(), meta.gid())?);
    }
    Ok(Account { id, groups })
}

/// Returns the group that gives access to the device, or `None` when every user has access. Fails when no usable group
/// has access.
fn kvm_group(mode: u32, group: u32) -> Result<Option<u32>, String> {
    match (mode & 0o006 == 0o006, mode & 0o060 == 0o060) {
        (true, _) => Ok(None),
        // Membership in root's group could allow too much elsewhere.
        (false, true) if group != 0 => Ok(Some(group)),
        _ => Err(format!(
            "only root can open {KVM}; give it to a group of its own, such as kvm, with mode 0660"
        )),
    }
}

/// Returns true when a user namespace maps an id. Each line of the map has the first id inside, the first id outside,
/// and the count.
fn maps(map: &str, id: u32) -> bool {
    map.lines().any(|line| {
        let mut numbers = line
            .split_ascii_whitespace()
            .filter_map(|number| number.parse::<u64>().ok());
        let first = numbers.next();
        let count = numbers.nth(1);
        first
            .zip(count)
            .is_some_and(|(first, count)| (first..first + count).contains(&u64::from(id)))
    })
}

fn privileged_ports_end() -> u16 {
    let text = fs::read_to_string(Path::new("/proc/sys/net/ipv4/ip_unprivileged_port_start"));
    text.ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(PRIVILEGED_PORTS_END)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mode_of_the_device_selects_the_group() {
        assert_eq!(kvm_group(0o020_666, 0), Ok(None));
        assert_eq!(kvm_group(0o020_660, 108), Ok(Some(108)));
        for (mode, group) in [
            (0o020_600, 0),
            (0o020_660, 0),
            (0o020_600, 108),
            (0o020_640, 108),
        ] {
            assert!(
                kvm_group(mode, group).is_err_and(|reason| reason.contains("/dev/kvm")),
                "{mode:o} {group}"
            );
        }
    }

    #[test]
    fn a_namespace_has_the_ids_that_it_maps() {
        assert!(maps(
            "         0          0 4294967295\n",
            GUEST_USERS_FIRST
        ));
        assert!(!maps(
            "         0     100000      65536\n",
            GUEST_USERS_FIRST
        ));
        assert!(maps(
            "0 100000 65536\n2100000000 5 10\n",
            GUEST_USERS_FIRST + 9
        ));
        assert!(!maps(
            "0 100000 65536\n2100000000 5 10\n",
            GUEST_USERS_FIRST + 10
        ));
        assert!(!maps("", 0));
    }

    #[test]
    fn all_process_ids_map_into_the_range() {
        // The kernel's maximum process id, and the last id of the unallocated range.
        assert!(u64::from(GUEST_USERS_FIRST) + (1 << 22) <= 2_147_352_575);
    }
}
