//! Checks of the router and the bridges of a node's guests.

use blixard_core::{LanDefinition, VmName};
use blixard_hypervisor::bridge::Problem;
use blixard_router::control::StartError;

use super::{Finding, SubnetConflict};

const CHECK: &str = "guest network";

#[derive(Debug, Clone, Default)]
pub(crate) struct Router {
    /// Reason why the node has no router, although it needs one.
    pub(crate) failure: Option<StartError>,
    /// Reasons why published ports cannot be bound.
    pub(crate) ports: Vec<String>,
    /// Number of the node's VMs in the private network.
    pub(crate) guests: usize,
    /// Running VMs of the node that belong in the private network, but were started without a router.
    pub(crate) fallbacks: Vec<VmName>,
    /// Running VMs of the node whose definitions have the user-mode network.
    pub(crate) user_mode: Vec<VmName>,
    pub(crate) lans: Vec<Lan>,
    pub(crate) subnet_conflict: Option<SubnetConflict>,
}

#[derive(Debug, Clone)]
pub(crate) struct Lan {
    pub(crate) definition: LanDefinition,
    /// True if the host has a device with the name of the bridge.
    pub(crate) is_present: bool,
    /// True if a VM of this node has a card in it.
    pub(crate) is_used_here: bool,
    /// True if any node can connect guests to it.
    pub(crate) is_offered: bool,
    /// The problems of a bridge that guests can be connected to, or the reason why they cannot.
    pub(crate) usable: Result<Vec<Problem>, Problem>,
}

impl Lan {
    fn findings(&self) -> Vec<Finding> {
        let says = |text: &str| format!("network {}: {text}", self.definition.name);
        let warning =
            |problem: &Problem| Finding::warning(CHECK, says(&problem.says), &problem.advice);
        match &self.usable {
            Ok(problems) if problems.is_empty() => {
                vec![Finding::ok(CHECK, says(&self.definition.to_string()))]
            }
            Ok(problems) => problems.iter().map(warning).collect(),
            Err(problem) if self.is_used_here => vec![Finding::failure(
                CHECK,
                says(&problem.says),
                &problem.advice,
            )],
            // Most LANs are at one site only.
            Err(_) if self.is_offered && !self.is_present => Vec::new(),
            Err(problem) => vec![warning(problem)],
        }
    }
}

impl Router {
    pub(super) fn findings(&self) -> impl Iterator<Item = Finding> {
        let mut findings = Vec::from_iter(self.own_finding());

        // While the router fails, a restart of the VM would not help.
        if self.failure.is_none() {
            for name in &self.fallbacks {
                let says = format!(
                    "VM {name} was started without a router, and still has the user-mode network"
                );
                let advice = format!("`blixard vm restart {name}`");
                findings.push(Finding::warning(CHECK, says, advice));
            }
        }
        for reason in &self.ports {
            let advice = "free the port, or publish another one";
            findings.push(Finding::failure(CHECK, reason, advice));
        }
        if let Some(conflict) = &self.subnet_conflict {
            findings.push(conflict.finding(CHECK));
        }
        if let Some(first) = self.user_mode.first() {
            let says = format!(
                "VMs in the user-mode network, which reach the host's loopback and its cloud's \
                 metadata service: {}, such as {first}",
                self.user_mode.len()
            );
            findings.push(Finding::ok(CHECK, says));
        }
        findings.extend(self.lans.iter().flat_map(Lan::findings));
        findings.into_iter()
    }

    /// Returns the finding about the router's process. A node without guests in the private network needs no router.
    fn own_finding(&self) -> Option<Finding> {
        Some(match &self.failure {
            Some(StartError::Unsupported(reason)) => Finding::warning(
                CHECK,
                "this host cannot run the router, so its guests have the user-mode network: they \
                 reach no other VM, but they do reach the host's loopback and its cloud's metadata \
                 service",
                format!("{reason}; then `blixard net restart`, and restart the VMs"),
            ),
            Some(StartError::Failed(reason)) => {
                Finding::failure(CHECK, reason, "remove the cause; the host tries again")
            }
            None if self.guests == 0 => return None,
            None => Finding::ok(
                CHECK,
                format!("VMs in the private network: {}", self.guests),
            ),
        })
    }
}
