//! Checks of the router of a node's guests.

use blixard_core::VmName;
use blixard_router::control::StartError;

use super::Finding;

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
}

impl Router {
    pub(super) fn findings(&self) -> impl Iterator<Item = Finding> {
        let router = match &self.failure {
            Some(StartError::Unsupported(reason)) => Some(Finding::warning(
                CHECK,
                "this host cannot run the router, so its guests have the user-mode network: they reach no other VM, \
                 but they do reach the host's loopback and its cloud's metadata service",
                format!("{reason}; then `blixard net restart`, and restart the VMs"),
            )),
            Some(StartError::Failed(reason)) => {
                Some(Finding::failure(CHECK, reason, "remove the cause; the node tries again"))
            }
            None => {
                (self.guests > 0).then(|| Finding::ok(CHECK, format!("VMs in the private network: {}", self.guests)))
            }
        };
        let ports =
            self.ports.iter().map(|reason| Finding::failure(CHECK, reason, "free the port, or publish another one"));
        let user_mode = self.user_mode.first().map(|first| {
            Finding::ok(
                CHECK,
                format!(
                    "VMs in the user-mode network, which reach the host's loopback and its cloud's metadata service: {}, \
                     such as {first}",
                    self.user_mode.len()
                ),
            )
        });
        let fallbacks = self.fallbacks.iter().filter(|_| self.failure.is_none()).map(|name| {
            let says = format!("VM {name} was started without a router, and still has the user-mode network");
            Finding::warning(CHECK, says, format!("`blixard vm restart {name}`"))
        });
        router.into_iter().chain(fallbacks).chain(ports).chain(user_mode)
    }
}
