//! What a node knows of an image that was made from a container's layers. Otherwise it is an ordinary kernel with a
//! root disk.

use blixard_core::Manifest;

/// Port of the ssh server in the guest. The workload may need port 22 itself.
pub const SSH_PORT: u16 = 65022;

/// Returns the kernel's command line for a container with this digest of its settings, which Docker calls its id.
/// `volumes` are the folders that its image declares as `VOLUME`.
pub fn cmdline(id: &str, volumes: &[String]) -> String {
    // `loglevel=3` hides the kernel's errors about hardware that a microvm lacks. The guest's init raises the level
    // again, so that later errors are shown.
    let volumes = Manifest::volumes_argument(volumes);
    format!("{}{id} loglevel=3 {volumes}", Manifest::CONTAINER_MARK)
}

/// Returns true for an import of the container with this id.
pub fn has_id(manifest: &Manifest, id: &str) -> bool {
    let Manifest::Kernel { cmdline, .. } = manifest else {
        return false;
    };
    let first = cmdline.split(' ').next().unwrap_or_default();
    first.strip_prefix(Manifest::CONTAINER_MARK) == Some(id)
}
