//! Divides the tests with real guests or a browser between the gate and the deep checks.
//!
//! A test that no table names runs in `cargo xtask test`. So each test belongs to exactly one step.

use crate::suite::TestId;
use anyhow::{Result, ensure};

/// The tests of a program whose names begin with one of the prefixes.
struct Tests {
    program: &'static str,
    prefixes: &'static [&'static str],
}

const fn e2e(prefixes: &'static [&'static str]) -> Tests {
    Tests {
        program: "blixard::e2e",
        prefixes,
    }
}

const fn contract(prefixes: &'static [&'static str]) -> Tests {
    Tests {
        program: "blixard-hypervisor::contract",
        prefixes,
    }
}

/// The tests of the main promises, which the gate runs unless [`OTHERS`] names them.
const PROMISES: &[Tests] = &[
    // A VM runs at most once, and comes back after the loss of its host.
    e2e(&[
        "failover::",
        "moves::faults::",
        "partition::partitioned_follower_",
        "recover::recovery_continues_",
        "restart::partitioned_node_",
    ]),
    // No copy of a disk is lost.
    e2e(&[
        "backups::a_lost_key_file_",
        "backups::a_restore_",
        "backups::a_schedule_",
        "backups::projects_",
        "disks::imported_disks_",
        "lost_copies::",
        "points::",
        "pools::",
        "replicas::",
    ]),
    // QEMU keeps the contract of drivers. Points also work with the QEMU of Debian 12.
    contract(&["host::", "qemu::", "qemu_7_2::"]),
    // What a release has stored stays whole, and its clusters upgrade.
    e2e(&["released_disks::", "upgrade::three_nodes_"]),
    // Guests outlive their nodes and the majority, and restart after a failure.
    e2e(&[
        "crash::guests_survive_",
        "lifecycle::vm_is_restarted_",
        "outage::a_guest_is_reached_",
    ]),
    // A running guest moves between NATs.
    e2e(&["moves::a_guest_moves_"]),
    // Guests share one network, within their rules and projects.
    e2e(&[
        "guest_network::a_guest_reaches_the_outside_",
        "guest_network::guests_behind_nats_",
        "guest_network::projects::",
    ]),
    // Users reach a guest through any node.
    e2e(&["logins::commands_and_copies_"]),
    // An image arrives whole, also under a guest that has already booted.
    e2e(&["lazy::", "transfer::transfer_resumes_after_"]),
    // A container runs as a VM.
    e2e(&["containers::"]),
];

/// The other tests with real guests, which the deep check `guests` runs.
const OTHERS: &[Tests] = &[e2e(&[
    "access::",
    "attachments::",
    "boot::",
    "compose::",
    "container_habits::",
    "container_settings::a_container_",
    "container_settings::run_prints_",
    "container_updates::",
    "dashboard::",
    "failover::lossless::catching_up::",
    "failover::lossless::no_random_fault_",
    "failover::lossless::the_vm_gets_",
    "failover::lossless::without_replica_",
    "firmware::",
    "guest_network::a_host_without_a_router_",
    "guest_network::address_name_and_ports_",
    "guest_network::floods_",
    "guest_network::guests_talk_through_a_relay",
    "guest_network::lan::",
    "guest_network::laptop::",
    "guest_network::names::",
    "guest_network::subnet::",
    "hardware::a_guest_returns_",
    "hardware::imported_vms_",
    "hardware::the_state_of_a_tpm_",
    "hosts::a_host_gets_",
    "hosts::an_arm_guest_",
    "hosts::the_test_of_a_host_",
    "lifecycle::unresponsive_guests_",
    "logins::a_wait_",
    "lost_copies::old_pools::a_new_cluster_",
    "lost_copies::old_pools::a_replica_",
    "lost_copies::old_pools::a_user_may_",
    "lost_copies::operations::",
    "lost_copies::policies::",
    "lost_copies::power_cuts::a_guest_",
    "lost_copies::recovery::a_backup_under_",
    "lost_copies::recovery::a_clock_that_is_set_",
    "lost_copies::recovery::only_a_change_",
    "lost_copies::streams::",
    "lost_copies::streams_in_pools::",
    "lost_copies::trash::a_removal_",
    "lost_copies::trash::a_restore_",
    "lost_copies::trash::the_",
    "lost_copies::work_in_upgrades::",
    "mobility::consoles_",
    "moves::a_guest_keeps_its_memory_",
    "moves::nodes::a_connection_lasts_",
    "pools::a_failed_pool_",
    "pools::no_kill_",
    "pools::the_advice_",
    "screen::",
    "tunnels::",
])];

/// The tests of single parts of the dashboard, which the deep check `browser` runs. The gate walks through all pages.
const DASHBOARD: &[Tests] = &[Tests {
    program: "blixard::cli",
    prefixes: &[
        "dashboard_containers::",
        "dashboard_domains::",
        "dashboard_forms::",
        "dashboard_help::",
        "dashboard_outage::",
        "dashboard_trash::",
    ],
}];

/// Returns nextest's filter for the tests of `cargo xtask test`.
pub(super) fn without_guests() -> String {
    let named = [PROMISES, OTHERS, DASHBOARD].map(filter).join(" or ");
    format!("not ({named})")
}

/// Returns nextest's filter for the deep check `browser`.
pub(super) fn of_browser() -> String {
    format!("binary(browser) or {}", filter(DASHBOARD))
}

/// Returns nextest's filter for the tests of the main promises.
pub(super) fn of_promises() -> String {
    format!("({}) and not ({})", filter(PROMISES), filter(OTHERS))
}

/// Returns nextest's filter for the other tests with guests.
pub(super) fn of_deep_check() -> String {
    filter(OTHERS)
}

fn filter(table: &[Tests]) -> String {
    let mut terms = Vec::new();
    for Tests { program, prefixes } in table {
        let alternatives = prefixes.join("|");
        terms.push(format!(
            "(binary_id(={program}) and test(/^({alternatives})/))"
        ));
    }
    terms.join(" or ")
}

/// Checks that each prefix names a test. Otherwise a promise could lose its test without notice.
pub(super) fn check_names(existing: &[TestId]) -> Result<()> {
    for Tests { program, prefixes } in PROMISES.iter().chain(OTHERS).chain(DASHBOARD) {
        for prefix in *prefixes {
            let is_used = existing
                .iter()
                .any(|test| test.program == *program && test.name.starts_with(prefix));
            ensure!(
                is_used,
                "no test of {program} begins with `{prefix}`: correct xtask/src/ci/guests.rs"
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_promise_without_its_test_is_reported() {
        let mut existing = Vec::new();
        for Tests { program, prefixes } in PROMISES.iter().chain(OTHERS).chain(DASHBOARD) {
            existing.extend(prefixes.iter().map(|prefix| TestId {
                program: (*program).to_owned(),
                name: format!("{prefix}works"),
            }));
        }
        check_names(&existing).unwrap();

        existing.retain(|test| !test.name.starts_with("pools::"));
        let error = check_names(&existing).unwrap_err().to_string();
        assert!(error.contains("`pools::`"), "{error}");
    }
}
