//! Findings about the pools and the devices of a host.

use blixard_core::{NodeId, State};
use blixard_hypervisor::passthrough::PassthroughObstacle;

use super::Finding;

/// Share of a pool's size below which its free space is a warning.
const FREE_SHARE_MIN: u64 = 20;

/// Returns a finding for each pool, and for each disk that is lost or cannot leave its pool.
pub(crate) fn pool_findings(state: &State, me: NodeId) -> Vec<Finding> {
    let mut findings = Vec::new();
    for pool in state.pools.of(me) {
        let name = &pool.definition.name;
        let status = &pool.status;
        let free = format!(
            "pool {name} has {} of {} MiB free",
            status.free_mib, status.size_mib
        );
        findings.push(match &status.problem {
            Some(problem) => Finding::failure(
                "pools",
                format!("pool {name} is unavailable: {problem}"),
                "mount or repair its file system, and its VMs start again; `blixard vm recover` uses another copy",
            ),
            None if status.free_mib < status.size_mib / FREE_SHARE_MIN => Finding::warning(
                "pools",
                free,
                "guests pause when it is full: delete snapshots, or move disks to another pool",
            ),
            None => Finding::ok("pools", free),
        });
    }

    for disk in state.pools.located_on(me) {
        let (Some(owner), Some(location)) = (state.owner_of(disk), state.pools.location(me, disk))
        else {
            continue;
        };
        let name = owner.name();
        if location.is_lost
            && let Some(obstacle) = state.pools.obstacle_of_copy(me, disk)
        {
            let advice = format!("run {}, or restore a backup", name.command("failover"));
            findings.push(Finding::failure(
                "pools",
                format!("{name}: {obstacle}"),
                advice,
            ));
        } else if let Some(failure) = &location.failure {
            findings.push(Finding::warning(
                "pools",
                format!("{name} cannot change its pool: {failure}"),
                "remove the cause, and the host tries again; or give it its old pool back",
            ));
        }
    }
    findings
}

/// Returns the problems of the named devices, and the reasons why a kind of device cannot be passed to guests.
pub(crate) fn device_findings(
    state: &State,
    me: NodeId,
    obstacles: &[PassthroughObstacle],
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for device in state.devices.of(me) {
        let definition = &device.definition;
        let what = format!("device {} ({definition})", definition.name);
        findings.push(match &device.problem {
            Some(problem) => Finding::warning(
                "devices",
                format!("no guest can get {what}: {problem}"),
                format!("`blixard device list --host {me}` shows what the host has"),
            ),
            None => Finding::ok("devices", format!("guests can get {what}")),
        });
    }
    // These are no warnings, because most hosts pass no device, and scripts rely on the exit code.
    for PassthroughObstacle { kind, reason } in obstacles {
        findings.push(Finding::ok(
            "devices",
            format!("guests can get no {kind} device, because {reason}"),
        ));
    }
    findings
}
