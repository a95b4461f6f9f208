//! Faults of requests about the transfers of images, and their limits.

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::limits::BYTES_PER_S_MIN;
use blixard_core::{NodeId, text};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TransferFault {
    NotFound(NodeId),
    InUse { node: NodeId, reason: &'static str },
    NodeSharesNoImages(NodeId),
    DeadlineOutOfRange { max_ms: u64 },
    RateTooLow,
    OwnPeer,
}

impl From<TransferFault> for Fault {
    fn from(fault: TransferFault) -> Self {
        match fault {
            TransferFault::NotFound(node) => {
                let problem = text!("{node} has no transfer of the image", node);
                Self::about_hosts(FaultKind::NotFound, problem)
                    .with_hint("see `blixard transfer list`")
            }
            TransferFault::InUse { node, reason } => {
                let next_step = "`blixard transfer pause` stops it";
                let problem = text!(
                    "{node} still fetches the image: {reason}; {next_step}",
                    node
                );
                Self::from_text(FaultKind::Conflict, ErrorCode::InUse, problem).with_hint(next_step)
            }
            TransferFault::NodeSharesNoImages(node) => {
                let problem = text!(
                    "{node} shares no images (p2p_enabled is false, or it is a witness)",
                    node
                );
                Self::about_hosts(FaultKind::Conflict, problem).then("import the image there")
            }
            TransferFault::DeadlineOutOfRange { max_ms } => {
                let problem = format!("a deadline is between 1 and {max_ms} milliseconds from now");
                Self::new(FaultKind::BadRequest, problem)
                    .with_hint("choose a deadline in that range, or none")
            }
            TransferFault::RateTooLow => {
                let next_step = "leave it out to remove the limit";
                let problem =
                    format!("a limit is at least {BYTES_PER_S_MIN} bytes per second; {next_step}");
                Self::new(FaultKind::BadRequest, problem).with_hint(next_step)
            }
            TransferFault::OwnPeer => {
                let problem = "a host cannot be its own peer";
                Self::new(FaultKind::Conflict, problem).then("name another host, or none")
            }
        }
    }
}
