//! Opens the files of a hypervisor and gives them known descriptor numbers, so that the hypervisor needs no permission
//! to open files.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixListener;
use std::path::Path;

use blixard_core::VmId;
use nix::fcntl::OFlag;
use rustix::io::fcntl_dupfd_cloexec;

use crate::bridge::Port;
use crate::devices::TAP_FD;
use crate::folder::{FIRST_FILE_FD, FileAccess, InheritedFile, Plan};
use crate::process::Rights;
use crate::router::{self, GuestRequest, NAMESPACE_FD};

/// Opens the files and then the sockets of a plan, and adds `last`. The first file gets the descriptor
/// [`FIRST_FILE_FD`], and each further descriptor the next number.
pub(super) fn open(plan: &Plan, rights: &Rights, last: impl AsFd) -> Result<Vec<OwnedFd>, String> {
    let mut descriptors = Vec::new();
    let mut number = FIRST_FILE_FD;
    for file in &plan.files {
        descriptors.push(open_one(number, file, rights)?);
        number += 1;
    }
    for name in &plan.sockets {
        let listener =
            UnixListener::bind(name).map_err(|error| format!("listen on {name}: {error}"))?;
        descriptors.push(numbered(listener, number)?);
        number += 1;
    }
    descriptors.push(numbered(&last, number)?);
    Ok(descriptors)
}

/// Gets the tap of a VM from a router. The guard keeps the router's network namespace open until the guard ends, so the
/// namespace outlives the router and can be found again at descriptor `NAMESPACE_FD`.
pub(super) fn tap(router: &Path, vm: Option<VmId>) -> Result<OwnedFd, String> {
    let request = GuestRequest::Tap(vm.ok_or("a router needs the id of a cluster's VM")?);
    let [tap, namespace] = router::request(router, &request)
        .map_err(|error| format!("get a tap from the router: {error}"))?;
    std::mem::forget(numbered(namespace, NAMESPACE_FD)?);
    numbered(tap, TAP_FD)
}

/// Creates a tap on a bridge of the host.
pub(super) fn bridged_tap(port: &Port) -> Result<OwnedFd, String> {
    let tap = port
        .open()
        .map_err(|error| format!("connect the guest to its LAN: {error}"))?;
    numbered(tap, port.descriptor)
}

/// Opens a vhost-net device for one card.
pub(super) fn vhost(number: i32) -> Result<OwnedFd, String> {
    let device =
        crate::devices::open_vhost().map_err(|error| format!("open /dev/vhost-net: {error}"))?;
    numbered(device, number)
}

fn open_one(number: i32, file: &InheritedFile, rights: &Rights) -> Result<OwnedFd, String> {
    let context = |error: io::Error| format!("open {}: {error}", file.path.display());
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(file.handing == FileAccess::ReadWrite);
    if file.handing == FileAccess::Folder {
        // Allows access to files in the folder, but not to list it.
        options.custom_flags((OFlag::O_PATH | OFlag::O_DIRECTORY).bits());
    }
    let opened = options.open(&file.path).map_err(context)?;

    if let (FileAccess::Reopen, Some(account)) = (file.handing, &rights.account)
        && opened.metadata().map_err(context)?.mode() & 0o004 == 0
    {
        return Err(format!(
            "{} cannot be read by user {}, which the guest runs as; let others read it (chmod o+r)",
            file.path.display(),
            account.id
        ));
    }

    if file.handing == FileAccess::Stream {
        return numbered(super::stream::read_from(opened).map_err(context)?, number);
    }
    numbered(opened, number)
}

/// Duplicates a descriptor to exactly this number.
pub(super) fn numbered(opened: impl AsFd, number: i32) -> Result<OwnedFd, String> {
    let fd = fcntl_dupfd_cloexec(opened, number)
        .map_err(|error| format!("open descriptor {number}: {error}"))?;
    // A guard has few descriptors. The number is only taken when the guard inherited an open descriptor.
    if fd.as_raw_fd() == number {
        Ok(fd)
    } else {
        Err(format!("descriptor {number} is in use"))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::process::Account;

    #[test]
    fn files_that_the_user_of_the_guest_cannot_reopen_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kernel");
        std::fs::write(&path, "a kernel").unwrap();
        let rights = Rights {
            account: Some(Account {
                id: 7,
                groups: vec![],
            }),
            keeps_bind: false,
        };
        let set_mode =
            |mode| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        let open_as = |handing, rights: &Rights| {
            open_one(
                200,
                &InheritedFile {
                    path: path.clone(),
                    handing,
                },
                rights,
            )
        };
        set_mode(0o640);
        let refused = open_as(FileAccess::Reopen, &rights).unwrap_err();
        assert!(
            refused.contains("user 7") && refused.contains("chmod o+r"),
            "{refused}"
        );
        // A descriptor needs no file mode for that user. A guest that runs as the node's user can read all that the
        // node can.
        drop(open_as(FileAccess::ReadOnly, &rights).unwrap());
        drop(
            open_as(
                FileAccess::Reopen,
                &Rights {
                    account: None,
                    keeps_bind: false,
                },
            )
            .unwrap(),
        );
        set_mode(0o644);
        let opened_again = open_as(FileAccess::Reopen, &rights).unwrap();
        assert_eq!(opened_again.as_raw_fd(), 200);
        assert!(
            open_as(FileAccess::Reopen, &rights)
                .unwrap_err()
                .contains("200 is in use")
        );
    }
}
