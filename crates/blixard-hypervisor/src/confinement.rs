//! Reads the confinement of a hypervisor from the kernel while it runs, instead of reporting the intended one.

use std::fs;

use rustix::thread::CapabilitySet;

use crate::folder::GuardRecord;
use crate::host::cgroup;
use crate::observed::{Confinement, Privileges};

/// Value of the `Seccomp` line in proc(5) for filter mode.
const SECCOMP_FILTER: &str = "2";

/// Returns the confinement of a run's hypervisor.
pub(crate) fn observe(record: &GuardRecord) -> Confinement {
    let pid = record.hypervisor.pid;
    // The status of a process that has just ended cannot be read. The next observation then finds the exit.
    let privileges = fs::read_to_string(format!("/proc/{pid}/status"))
        .ok()
        .and_then(|status| parse_status(&status));
    let limits = match &record.group {
        Some(group) => cgroup::limits_of(pid, group),
        None => Err(record
            .unlimited
            .clone()
            .unwrap_or_else(|| "the guard recorded no control group".into())),
    };
    let (limits, unlimited) = match limits {
        Ok(limits) => (Some(limits), None),
        Err(reason) => (None, Some(reason)),
    };
    Confinement {
        privileges,
        shared_user: record.shared_user.clone(),
        limits,
        unlimited,
    }
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    Some(line.trim())
}

/// Reads a line with the real, effective, saved and file system id. The effective id decides access.
fn effective_id(status: &str, name: &str) -> Option<u32> {
    field(status, name)?
        .split_ascii_whitespace()
        .nth(1)?
        .parse()
        .ok()
}

fn parse_status(status: &str) -> Option<Privileges> {
    let groups = field(status, "Groups")?.split_ascii_whitespace();
    let capabilities =
        CapabilitySet::from_bits_retain(u64::from_str_radix(field(status, "CapEff")?, 16).ok()?);
    Some(Privileges {
        user: effective_id(status, "Uid")?,
        group: effective_id(status, "Gid")?,
        groups: groups.filter_map(|group| group.parse().ok()).collect(),
        capabilities: names(capabilities),
        no_new_privileges: field(status, "NoNewPrivs")? == "1",
        system_call_filter: field(status, "Seccomp")? == SECCOMP_FILTER,
    })
}

fn names(capabilities: CapabilitySet) -> Vec<String> {
    let mut named = capabilities.iter_names();
    let mut names: Vec<String> = named
        .by_ref()
        .map(|(name, _)| name.to_ascii_lowercase())
        .collect();
    let unknown = named.remaining().bits();
    names.extend(
        (0..u64::BITS)
            .filter(|bit| unknown >> bit & 1 == 1)
            .map(|bit| format!("capability {bit}")),
    );
    names
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_status_of_a_process_is_parsed() {
        let status = "Name:\tqemu\nUid:\t1\t2\t3\t4\nGid:\t5\t6\t7\t8\nGroups:\t108 109 \nCapInh:\t0000000000000000\n\
                      CapEff:\t8000000000000401\nNoNewPrivs:\t1\nSeccomp:\t2\nSeccomp_filters:\t1\n";
        let seen = parse_status(status).unwrap();
        let expected = Privileges {
            user: 2,
            group: 6,
            groups: vec![108, 109],
            capabilities: vec![
                "chown".into(),
                "net_bind_service".into(),
                "capability 63".into(),
            ],
            no_new_privileges: true,
            system_call_filter: true,
        };
        assert_eq!(seen, expected);
        let open = status
            .replace("NoNewPrivs:\t1", "NoNewPrivs:\t0")
            .replace("Seccomp:\t2", "Seccomp:\t0");
        let open = parse_status(&open).unwrap();
        assert!(!open.no_new_privileges && !open.system_call_filter);
        assert_eq!(parse_status("Name:\tqemu\n"), None);
    }

    #[test]
    fn the_status_of_this_process_is_parsed() {
        let own = fs::read_to_string("/proc/self/status").unwrap();
        let seen = parse_status(&own).unwrap();
        assert_eq!(seen.user, nix::unistd::geteuid().as_raw());
        assert_eq!(seen.group, nix::unistd::getegid().as_raw());
    }
}
