//! Limits memory and processors with control groups (version 2), where this process may create groups.
//!
//! Each VM has a group, `blixard-vm-<id>`, for its guard and hypervisor. Its parent is the group from the settings, or
//! else the group that systemd has delegated to this process's service (`Delegate=yes`). Without such a parent there
//! are no limits, and the VM's state reports that.
//!
//! ```text
//! blixard.service          delegated; must have no processes, or the kernel refuses limits below it
//! ├── node                 this process: placed by `DelegateSubgroup=`, or it moves there before systemd 254
//! └── blixard-vm-<id>      a guard and its hypervisor
//! ```

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;

use crate::launch::Launch;
use crate::observed::Limits;
use crate::spec::L2_CACHE_BYTES;

/// Memory that QEMU needs besides the guest's: translated code, devices, queues, and the guard. The measured value is
/// 90 MiB, and an emulated guest with a disk may take 80 more. The reserve is large, because a guest must never be
/// killed for a tight limit.
const OVERHEAD_MIB: u64 = 256;
/// Divisor for the page tables of a guest's memory: 8 bytes for each page of 4 KiB, in QEMU's tables and again in those
/// of KVM.
const PAGE_TABLES_PART: u64 = 256;
/// Period of the processor limit in microseconds, the same as the kernel's default.
const PERIOD_US: u64 = 100_000;
/// Group for the processes of the service that belong to no VM. The packaged unit has the same `DelegateSubgroup=`.
const NODE_GROUP: &str = "node";
/// Most passes over the processes of a group. A pass misses those that are forked while it runs.
const MOVE_PASSES_MAX: usize = 10;

/// Creates the vm's group with its limits, or returns the reason why there is none.
pub(crate) fn create(parent: Option<&Path>, launch: &Launch) -> Result<PathBuf, String> {
    let parent = match parent {
        Some(parent) => parent.to_owned(),
        None => delegated_parent()?,
    };
    create_below(&parent, launch)
}

/// Fails with the reason when limits cannot be set below this group.
fn check_controllers(parent: &Path) -> Result<(), String> {
    let available = fs::read_to_string(parent.join("cgroup.controllers"))
        .map_err(|_| format!("{} is not a version 2 control group", parent.display()))?;
    for controller in ["cpu", "memory"] {
        if !available
            .split_ascii_whitespace()
            .any(|name| name == controller)
        {
            return Err(format!(
                "{} offers no {controller} controller",
                parent.display()
            ));
        }
    }
    Ok(())
}

/// Makes limits available to the groups below `parent`, or returns the reason why it cannot.
pub(super) fn enable_controllers(parent: &Path) -> Result<(), String> {
    check_controllers(parent)?;
    if may_enter_subgroup() && own_group().is_ok_and(|(_, own)| own == parent) {
        move_processes_down(parent).map_err(|error| {
            format!(
                "move the node to {}: {error}",
                parent.join(NODE_GROUP).display()
            )
        })?;
    }
    fs::write(parent.join("cgroup.subtree_control"), "+cpu +memory")
        .map_err(|error| format!("enable limits below {}: {error}", parent.display()))
}

/// Moves all processes of a service's group into its subgroup for the node. Besides this process and its children, they
/// may be guests that started without limits and have outlived an earlier node process.
fn move_processes_down(group: &Path) -> io::Result<()> {
    let subgroup = group.join(NODE_GROUP);
    fs::create_dir_all(&subgroup)?;

    for _ in 0..MOVE_PASSES_MAX {
        let processes = fs::read_to_string(group.join("cgroup.procs"))?;
        if processes.is_empty() {
            break;
        }
        for process in processes.lines() {
            match fs::write(subgroup.join("cgroup.procs"), process) {
                // The process has ended.
                Err(error) if error.raw_os_error() == Some(Errno::ESRCH as i32) => {}
                moved => moved?,
            }
        }
    }
    Ok(())
}

fn create_below(parent: &Path, launch: &Launch) -> Result<PathBuf, String> {
    enable_controllers(parent)?;
    let path = parent.join(group_name(&launch.vm));
    match fs::create_dir(&path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            return Err(format!("create the group {}: {error}", path.display()));
        }
        _ => {}
    }

    let sizes = launch
        .disks
        .iter()
        .filter_map(|disk| disk.bytes)
        .chain(launch.volumes.iter().map(|volume| volume.bytes));
    limit_memory(&path, launch.memory_mib, sizes)
        .map_err(|error| format!("limit memory: {error}"))?;
    // One more CPU than the guest has, for its devices.
    let cpus = u64::from(launch.vcpus) + 1;
    fs::write(
        path.join("cpu.max"),
        format!("{} {PERIOD_US}", cpus * PERIOD_US),
    )
    .map_err(|error| format!("limit processors: {error}"))?;
    Ok(path)
}

/// Limits the memory of a group for a guest with disks of these sizes. The limit of a running guest never falls.
pub(crate) fn limit_memory(
    group: &Path,
    guest_mib: u64,
    disk_bytes: impl IntoIterator<Item = u64>,
) -> io::Result<()> {
    // A cluster of 64 KiB has 16 bytes in the tables of a disk, and 8 in those of its image.
    let tables_bytes: u64 = disk_bytes
        .into_iter()
        .map(|bytes| ((bytes >> 16) * 24).min(2 * L2_CACHE_BYTES))
        .sum();
    // `OVERHEAD_MIB` already covers the first 32 MiB of these tables.
    let mib = guest_mib
        + OVERHEAD_MIB
        + guest_mib / PAGE_TABLES_PART
        + (tables_bytes >> 20).saturating_sub(32);

    let is_used = fs::read(group.join("cgroup.procs")).is_ok_and(|processes| !processes.is_empty());
    if is_used && read_limits(group).is_ok_and(|limits| limits.memory_mib >= mib) {
        return Ok(());
    }
    fs::write(group.join("memory.max"), (mib << 20).to_string())
}

/// Sets the limits of a VM's group again if it exists and has lost them.
pub(super) fn restore(group: &Path, launch: &Launch) -> Result<(), String> {
    match group.parent() {
        Some(parent) if group.exists() && read_limits(group).is_err() => {
            create_below(parent, launch).map(drop)
        }
        _ => Ok(()),
    }
}

/// Returns the limits of a process from its control group, or the reason why it has none.
pub(crate) fn limits_of(pid: u32, group: &Path) -> Result<Limits, String> {
    let own = fs::read_to_string(format!("/proc/{pid}/cgroup"))
        .map_err(|error| format!("read its group: {error}"))?;
    let own = own
        .lines()
        .find_map(|line| line.strip_prefix("0::"))
        .unwrap_or_default();
    if Path::new(own).file_name() != group.file_name() {
        return Err(format!(
            "it is not in its control group {}",
            group.display()
        ));
    }
    read_limits(group)
}

fn read_limits(group: &Path) -> Result<Limits, String> {
    // A group without a limit has `max` in place of the number.
    let memory_max = read_setting(group, "memory.max")?;
    let memory_bytes = parse_limit(&memory_max).ok_or("its control group does not limit memory")?;

    let cpu_max = read_setting(group, "cpu.max")?;
    let mut numbers = cpu_max.split_ascii_whitespace();
    let quota = numbers.next().and_then(parse_limit);
    let period = numbers.next().and_then(parse_limit);
    let quota = quota.ok_or("its control group does not limit processors")?;
    Ok(Limits {
        memory_mib: memory_bytes >> 20,
        processors: quota.div_ceil(period.unwrap_or(PERIOD_US).max(1)),
    })
}

fn read_setting(group: &Path, file: &str) -> Result<String, String> {
    let path = group.join(file);
    fs::read_to_string(&path).map_err(|error| format!("read {}: {error}", path.display()))
}

fn parse_limit(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// Removes the vm's group, which must have no processes.
pub(crate) fn remove(group: &Path) -> io::Result<()> {
    match fs::remove_dir(group) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn group_name(vm: &str) -> String {
    format!("blixard-vm-{vm}")
}

/// Returns the mount point of the control groups, and this process's own group.
fn own_group() -> Result<(PathBuf, PathBuf), String> {
    let own = fs::read_to_string("/proc/self/cgroup")
        .map_err(|error| format!("read /proc/self/cgroup: {error}"))?;
    let own = own
        .lines()
        .find_map(|line| line.strip_prefix("0::/"))
        .ok_or("this host has no version 2 control groups")?;
    let mounts = fs::read_to_string("/proc/self/mountinfo")
        .map_err(|error| format!("read mountinfo: {error}"))?;
    let mount = Path::new(cgroup2_mount(&mounts).ok_or("no version 2 control groups are mounted")?);
    Ok((mount.to_owned(), mount.join(own)))
}

/// Returns the lowest memory limit in MiB of the control groups above the guests, if there is one.
pub(super) fn memory_allowed_mib() -> Option<u64> {
    let (mount, own) = own_group().ok()?;
    // Without a delegated group, guests run in this process's group.
    memory_allowed_below(&mount, &delegated_parent().unwrap_or(own))
}

fn memory_allowed_below(mount: &Path, group: &Path) -> Option<u64> {
    let groups = group
        .ancestors()
        .take_while(|group| group.starts_with(mount));
    let limits = groups.filter_map(|group| parse_limit(&read_setting(group, "memory.max").ok()?));
    limits.min().map(|bytes| bytes >> 20)
}

/// Returns the group that systemd has delegated to this process's service.
pub(super) fn delegated_parent() -> Result<PathBuf, String> {
    let (mount, own) = own_group()?;

    // A group that was not delegated belongs to the service manager, even if root could write to it.
    if may_enter_subgroup() && is_delegated(&own) {
        return Ok(own);
    }
    if let Some(parent) = own.parent()
        && parent.starts_with(&mount)
        && is_delegated(parent)
    {
        return Ok(parent.to_owned());
    }
    Err("no control group was delegated to this process".to_owned())
}

/// Returns true when the unit asks this process to move to the subgroup. Only a unit that turns the controllers off after
/// each stop may ask: systemd cannot start a process in a group whose children have limits.
fn may_enter_subgroup() -> bool {
    is_main_process() && std::env::var_os("NODE_ENTERS_SUBGROUP").is_some_and(|value| value == "1")
}

/// Returns true when systemd has started this very process for a service. Its children inherit the variable.
fn is_main_process() -> bool {
    std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid.parse() == Ok(std::process::id()))
}

/// Returns advice for the admin on how to enable limits for VMs, on a host where they have none.
pub(super) fn advice() -> &'static str {
    let has_controllers = own_group().is_ok_and(|(mount, _)| check_controllers(&mount).is_ok());
    let is_delegated = delegated_parent().is_ok_and(|parent| check_controllers(&parent).is_ok());

    // The firmware of a Raspberry Pi adds `cgroup_disable=memory` by itself.
    let model = std::fs::read_to_string("/proc/device-tree/model").unwrap_or_default();
    if !has_controllers && model.starts_with("Raspberry Pi") {
        "add `cgroup_enable=memory` to the line in /boot/firmware/cmdline.txt, and reboot"
    } else if !has_controllers {
        "boot the host with version 2 control groups and their cpu and memory controllers: remove \
         `systemd.unified_cgroup_hierarchy=0` and `cgroup_disable=` from the kernel's command line; a container needs \
         both controllers from its host"
    } else if is_delegated {
        "let the node write to its control group: its unit must not set ProtectControlGroups="
    } else if may_enter_subgroup() {
        "set Delegate=yes in the node's unit, and restart it; this needs systemd 251 or newer"
    } else if is_main_process() {
        "copy Delegate= and the settings for the subgroup from the package's blixard.service into the node's unit"
    } else {
        "run the node as the main process of a systemd service, with the unit blixard.service of the package"
    }
}

fn cgroup2_mount(mountinfo: &str) -> Option<&str> {
    let line = mountinfo
        .lines()
        .find(|line| line.contains(" - cgroup2 "))?;
    line.split(' ').nth(4)
}

/// Returns true when systemd marked the group as delegated. The attribute's name depends on systemd's version and
/// privileges.
fn is_delegated(group: &Path) -> bool {
    ["trusted.delegate", "user.delegate"].iter().any(|name| {
        let mut value = [0_u8; 8];
        rustix::fs::getxattr(group, *name, &mut value[..])
            .is_ok_and(|bytes| value[..bytes] == *b"1")
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::launch::tests::sample;

    #[test]
    fn a_new_group_has_its_limits() {
        let parent = tempfile::tempdir().unwrap();
        fs::write(
            parent.path().join("cgroup.controllers"),
            "cpuset cpu io memory pids\n",
        )
        .unwrap();
        let launch = sample();
        for _ in 0..2 {
            let group = create_below(parent.path(), &launch).unwrap();
            let read = |file: &str| fs::read_to_string(group.join(file)).unwrap();
            assert_eq!(read("memory.max"), (513_u64 << 20).to_string());
            assert_eq!(read("cpu.max"), "300000 100000");
            assert_eq!(
                read_limits(&group),
                Ok(Limits {
                    memory_mib: 513,
                    processors: 3
                })
            );
        }
        let group = create_below(parent.path(), &launch).unwrap();
        fs::write(group.join("memory.max"), "max\n").unwrap();
        assert!(
            read_limits(&group)
                .unwrap_err()
                .contains("does not limit memory")
        );
        assert!(
            limits_of(std::process::id(), &group)
                .unwrap_err()
                .contains("not in its control group")
        );
        assert_eq!(
            fs::read_to_string(parent.path().join("cgroup.subtree_control")).unwrap(),
            "+cpu +memory"
        );
    }

    #[test]
    fn only_lost_limits_of_existing_groups_are_restored() {
        let parent = tempfile::tempdir().unwrap();
        fs::write(parent.path().join("cgroup.controllers"), "cpu memory\n").unwrap();
        let launch = sample();
        let group = parent.path().join(group_name(&sample().vm));
        restore(&group, &launch).unwrap();
        assert!(!group.exists(), "a VM that does not run got a group");

        fs::create_dir(&group).unwrap();
        restore(&group, &launch).unwrap();
        assert_eq!(
            read_limits(&group),
            Ok(Limits {
                memory_mib: 513,
                processors: 3
            })
        );

        // While a guest grows, its limits are higher than its recorded size.
        create_below(
            parent.path(),
            &Launch {
                vcpus: 4,
                ..sample()
            },
        )
        .unwrap();
        restore(&group, &launch).unwrap();
        assert_eq!(read_limits(&group).unwrap().processors, 5);
    }

    #[test]
    fn the_limit_includes_page_tables() {
        let parent = tempfile::tempdir().unwrap();
        fs::write(parent.path().join("cgroup.controllers"), "cpu memory\n").unwrap();
        let memory_mib = 256 * 1024;
        let group = create_below(
            parent.path(),
            &Launch {
                memory_mib,
                ..sample()
            },
        )
        .unwrap();
        let limit_mib = read_limits(&group).unwrap().memory_mib;
        // 8 bytes for each page, in two sets of tables, and QEMU's own memory.
        assert!(
            limit_mib >= memory_mib + 2 * memory_mib / 512 + 90,
            "{limit_mib} MiB"
        );
    }

    #[test]
    fn the_lowest_limit_of_the_parents_applies() {
        let mount = tempfile::tempdir().unwrap();
        let own = mount.path().join("machine.slice/blixard.service");
        fs::create_dir_all(&own).unwrap();
        assert_eq!(memory_allowed_below(mount.path(), &own), None);
        fs::write(own.join("memory.max"), "max\n").unwrap();
        fs::write(own.parent().unwrap().join("memory.max"), "4294967296\n").unwrap();
        assert_eq!(memory_allowed_below(mount.path(), &own), Some(4096));
        fs::write(own.join("memory.max"), "1073741824\n").unwrap();
        assert_eq!(memory_allowed_below(mount.path(), &own), Some(1024));
    }

    #[test]
    fn missing_controllers_are_reported() {
        let parent = tempfile::tempdir().unwrap();
        let refused = |parent: &Path| create_below(parent, &sample()).err().unwrap();
        assert!(refused(parent.path()).contains("not a version 2 control group"));
        fs::write(parent.path().join("cgroup.controllers"), "cpu hugetlb\n").unwrap();
        assert!(refused(parent.path()).contains("no memory controller"));
    }

    #[test]
    fn the_mount_point_is_found() {
        let mounts = "1 2 0:1 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                      3 2 0:2 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw\n";
        assert_eq!(cgroup2_mount(mounts), Some("/sys/fs/cgroup/unified"));
    }
}
