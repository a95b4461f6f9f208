//! Optional devices and first-boot steps of a vm, and the facts that its guest agent reports.

use std::net::IpAddr;

/// Additions to a [`LaunchSpec`](crate::LaunchSpec). The default adds nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Equipment {
    /// True to boot a disk with UEFI firmware. Each vm keeps its own firmware variables.
    pub uefi: bool,
    /// True to offer the image as a CD, beside a disk that begins empty. The disk boots first once it can.
    pub cdrom: bool,
    /// True for a video card, a keyboard and a tablet as pointer. Guests that boot from a disk always have the first
    /// two.
    pub screen: bool,
    /// System UUID in the guest's SMBIOS tables.
    pub uuid: Option<[u8; 16]>,
    /// Public ssh key of an authority. With it, the first boot lets certificates of that authority log in as root
    /// through a tunnel, and installs the guest agent.
    pub login_authority: Option<String>,
}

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
}
