//! What a node knows of an image that was made from a container's layers. Otherwise it is an ordinary kernel with a
//! root disk.

use blixard_core::Manifest;

/// Port of the ssh server in the guest. The workload may need port 22 itself.
pub const SSH_PORT: u16 = 65022;
/// Argument of the kernel that marks such an image.
const MARK: &str = "blixard.container=";

/// Returns the kernel's command line for a container with this digest of its settings, which Docker calls its id.
pub fn cmdline(id: &str) -> String {
    // A kernel reports errors about hardware that a microvm lacks. Init shows later ones again.
    format!("{MARK}{id} loglevel=3")
}

/// Returns true for an image whose kernel has such a command line.
pub fn is_container(manifest: &Manifest) -> bool {
    matches!(manifest, Manifest::Kernel { cmdline, .. } if cmdline.starts_with(MARK))
}
