//! Faults of requests about the routers of nodes, and clients in the private network.

use blixard_api::{Fault, FaultKind};
use blixard_core::{NodeId, text};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NetworkFault {
    RouterDoesNotStart { reason: String },
    NoRouter { node: NodeId, reason: String },
    SessionReplaced,
    SessionIsElsewhere,
    UnrecordedEndOfRole,
}

impl From<NetworkFault> for Fault {
    fn from(fault: NetworkFault) -> Self {
        match fault {
            NetworkFault::RouterDoesNotStart { reason } => {
                let problem = format!("the router does not run: {reason}");
                Self::new(FaultKind::Conflict, problem)
                    .with_hint("`blixard doctor` checks the host")
            }
            NetworkFault::NoRouter { node, reason } => {
                let problem = text!("{node} has no router: {reason}", node);
                Self::about_hosts(FaultKind::Conflict, problem)
                    .with_hint("`blixard doctor` checks the host")
            }
            NetworkFault::SessionReplaced => {
                let problem = "this client has connected elsewhere, which ends this session";
                Self::new(FaultKind::Conflict, problem)
                    .with_hint("run `blixard net connect` on one machine at a time")
            }
            NetworkFault::SessionIsElsewhere => {
                let problem = "the session has not joined through this host";
                Self::new(FaultKind::Conflict, problem).with_hint("run `blixard net connect` again")
            }
            NetworkFault::UnrecordedEndOfRole => {
                let problem = "a role of this key has ended, and no leader has recorded that yet";
                Self::new(FaultKind::NoLeader, problem)
            }
        }
    }
}
