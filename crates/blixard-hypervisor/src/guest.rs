//! Tunnels into a running guest, and the facts that its guest agent reports.

use std::net::IpAddr;

/// Far end of a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelEnd {
    /// A TCP port of the guest.
    Port(u16),
    /// The guest's screen, with the VNC protocol.
    Screen,
}

/// Facts that a guest reports about itself. They are not verified.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct GuestFacts {
    /// Addresses of its network interfaces.
    pub addresses: Vec<IpAddr>,
    /// True when cloud-init has finished, and absent when its status cannot be read.
    pub is_configured: Option<bool>,
    /// First error of cloud-init.
    pub configuration_error: Option<String>,
    /// Processors that the guest was started with or has taken since.
    pub vcpus: u32,
    /// Memory in MiB that the guest was started with or has taken since.
    pub memory_mib: u64,
    /// Result of the health check of a container, if its image has one.
    pub health: Option<blixard_core::WorkloadHealth>,
}
