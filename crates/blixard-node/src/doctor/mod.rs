//! Diagnosis of a node: problems, and advice on how to solve them.
//!
//! The checks are pure functions from facts to findings. The node collects the facts about its host. While no node
//! runs, the command line does so on the same host (`local.rs`). `api/handlers/monitoring/doctor.rs` collects the
//! facts about the network, the Raft group and transfers from the node's modules.

mod abilities;
mod backups;
mod disks;
mod domains;
mod equipment;
mod group;
mod host;
mod local;
mod net;
mod protection;
mod router;
mod routes;
mod test_guest;

use std::time::Duration;

pub(crate) use abilities::{HostProbe, router_failure};
pub(crate) use backups::backup_findings;
pub use blixard_api::{Checkup, Finding, Severity};
use blixard_core::VmName;
pub(crate) use disks::Disks;
pub(crate) use domains::Domains;
pub(crate) use equipment::{device_findings, pool_findings};
pub(crate) use group::{Group, KeyConflict, Transfer};
pub(crate) use host::Host;
pub(crate) use local::LocalHost;
pub use local::check_host;
pub(crate) use net::{Net, Peer};
pub(crate) use protection::Protection;
pub(crate) use router::{Lan, Router};
pub(crate) use routes::SubnetConflict;

/// All collected facts about a node.
#[derive(Debug, Clone)]
pub(crate) struct Facts {
    pub(crate) host: Host,
    pub(crate) disks: Disks,
    /// Findings about its pools and devices.
    pub(crate) equipment: Vec<Finding>,
    pub(crate) protection: Protection,
    pub(crate) router: Router,
    pub(crate) domains: Domains,
    /// VMs of this node whose guests may still trust a login secret that was replaced.
    pub(crate) earlier_logins: Vec<VmName>,
    pub(crate) net: Net,
    pub(crate) group: Group,
    /// Last key conflict that this node noticed, and the time since then.
    pub(crate) key_conflict: Option<(KeyConflict, Duration)>,
    pub(crate) transfers: Vec<Transfer>,
}

/// Evaluates the facts about a node.
pub(crate) fn evaluate(facts: &Facts) -> Vec<Finding> {
    let mut findings = facts.host.findings();
    findings.extend(facts.disks.findings());
    findings.extend(facts.equipment.iter().cloned());
    findings.extend(facts.protection.findings());
    findings.extend(facts.router.findings());
    findings.extend(facts.domains.findings());
    findings.extend(facts.earlier_logins.iter().map(|name| {
        Finding::warning(
            "logins",
            format!("VM {name} may still accept logins with a secret that was replaced"),
            "start the VM, and run `blixard cluster rotate-logins --finish`",
        )
    }));
    findings.extend(facts.net.clocks());
    findings.extend(facts.net.findings());
    let has_majority = facts.group.has_majority();
    findings.extend(
        facts
            .net
            .peers
            .iter()
            .map(|peer| peer.finding(has_majority)),
    );
    findings.extend(facts.group.findings());
    findings.extend(
        facts
            .key_conflict
            .iter()
            .filter_map(|(conflict, ago)| conflict.finding(*ago)),
    );
    findings.extend(group::transfers(&facts.transfers));
    findings
}
