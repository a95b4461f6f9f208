//! Checks of the domains of the cluster, and of the proxy of a node.

use blixard_api::DomainView;
use blixard_core::{DomainName, VmName};

use super::Finding;

const CHECK: &str = "domains";

#[derive(Debug, Clone, Default)]
pub(crate) struct Domains {
    pub(crate) all: Vec<DomainView>,
    /// Reason why this node does not serve its domains, with the next step.
    pub(crate) proxy_failure: Option<String>,
    /// Names whose certificate the proxy cannot use, each with the reason.
    pub(crate) bad_certificates: Vec<(String, String)>,
    /// VMs to which the proxy sends no requests, because their checks fail.
    pub(crate) unhealthy: Vec<(DomainName, VmName)>,
}

impl Domains {
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        if let Some(reason) = &self.proxy_failure {
            let says = format!("this host cannot serve its domains: {reason}");
            findings.push(Finding::failure(
                CHECK,
                says,
                "the host tries again by itself",
            ));
        }
        for (name, reason) in &self.bad_certificates {
            let says = format!("the proxy cannot use the certificate of {name}: {reason}");
            let advice = format!("`blixard domain renew {name}`, or upload another one");
            findings.push(Finding::failure(CHECK, says, advice));
        }
        for (name, vm) in &self.unhealthy {
            let says = format!("VM {vm} fails the health check of {name}");
            findings.push(Finding::warning(
                CHECK,
                says,
                format!("`blixard vm logs {vm}`"),
            ));
        }
        for DomainView { name, problem, .. } in &self.all {
            if let Some(problem) = problem {
                let advice = format!("`blixard domain show {name}`");
                findings.push(Finding::warning(
                    CHECK,
                    format!("{name}: {problem}"),
                    advice,
                ));
            }
        }

        if findings.is_empty() && !self.all.is_empty() {
            let says = format!("domains without a problem: {}", self.all.len());
            findings.push(Finding::ok(CHECK, says));
        }
        findings
    }
}
