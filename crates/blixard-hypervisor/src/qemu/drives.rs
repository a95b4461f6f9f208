//! Describes the files of a run to QEMU. Pure.
//!
//! QEMU gets descriptors, which its guard has opened, instead of paths: its user may lack permission to open the files.
//! Disks are passed as descriptor sets. QEMU accepts a kernel only by path, so it gets the path of the descriptor in
//! /proc.

use std::path::Path;

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};

use crate::attached::ServedDisk;
use crate::folder::{DISK_FILE, FIRST_FILE_FD, FileAccess, InheritedFile};
use crate::qmp::block::{Backing, BlockNode, Discard, SocketAddress, Storage};
use crate::qmp::commands::{AddFd, BlockdevAdd, BlockdevDel, BlockdevReopen, RemoveFd};
use crate::qmp::{Request, Settling};
use crate::spec::{BaseDisk, DiskFormat, LAZY_SOCKET, LazyBase};

/// Descriptor set of the base file that a guest is switched to. Its number differs from all descriptors that a guard
/// passes on.
const SETTLED_SET: u32 = 1000;
/// Time in seconds for QEMU to connect to the server of a base at its start. The server was reachable a moment before.
const OPEN_TIMEOUT_S: u32 = 10;
/// Time in seconds for which a read of a served disk waits for its server to return. A pause or a point of the guest
/// waits for that read.
const SERVED_RECONNECT_S: u32 = 10;
/// Names of the nodes that the switch from a server to a file needs: the file of the overlay, the base on the server,
/// and the base in its file.
const OVERLAY_NODE: &str = "overlay0";
const SERVED_NODE: &str = "served0";
const SETTLED_NODE: &str = "settled0";

/// Returns the name of the block node of a VM's disk.
pub(super) fn disk_node(index: usize) -> String {
    format!("disk{index}")
}

/// Returns the id of a CD drive.
pub(super) fn cd_device(index: usize) -> String {
    format!("cd{index}")
}

/// Returns the name of the block node of a CD. The name has a hash of the image's file name, so it shows which image is
/// in the drive.
pub(super) fn cd_node(index: usize, image: &Path) -> String {
    let hash = Sha256::digest(image.file_name().unwrap_or_default().as_encoded_bytes());
    format!("{}-{}", cd_device(index), HEXLOWER.encode(&hash[..10]))
}

/// Files that QEMU inherits, and the means to replace a server by a file.
#[derive(Default)]
pub(super) struct Drives {
    /// Files in the order of their descriptors.
    pub(super) files: Vec<InheritedFile>,
    /// Commands that switch the guest from an image server to the file, if it reads a base from a server.
    pub(super) settling: Option<Settling>,
    /// True to read and write the disks of a guest through io_uring.
    pub(super) uses_io_uring: bool,
}

impl Drives {
    pub(super) fn inherit(&mut self, path: &Path, handing: FileAccess) -> usize {
        self.files.push(InheritedFile {
            path: path.to_owned(),
            handing,
        });
        FIRST_FILE_FD as usize + self.files.len() - 1
    }

    /// Adds a file and returns a path under which QEMU opens it again.
    pub(super) fn reopen_path(&mut self, path: &Path) -> String {
        format!("/proc/self/fd/{}", self.inherit(path, FileAccess::Reopen))
    }

    /// Adds the file of a block device and returns the name of its descriptor set, which has the descriptor's number.
    fn fdset(&mut self, path: &Path, read_only: bool) -> String {
        let handing = if read_only {
            FileAccess::ReadOnly
        } else {
            FileAccess::ReadWrite
        };
        format!("/dev/fdset/{}", self.inherit(path, handing))
    }

    pub(super) fn raw_file(&mut self, path: &Path, read_only: bool) -> BlockNode {
        BlockNode::new(
            DiskFormat::Raw,
            Storage::file(self.fdset(path, read_only)),
            read_only,
        )
    }

    /// Describes an image that is complete.
    pub(super) fn image(&mut self, image: &BaseDisk) -> BlockNode {
        let filename = self.fdset(&image.path, true);
        image_node(
            image,
            Storage::File {
                filename,
                node_name: None,
                read_only: None,
                discard: None,
                aio: aio(self.uses_io_uring),
            },
        )
    }

    /// Describes a VM's disk together with its base, so that QEMU follows no file name in a header. The last node is
    /// the disk.
    pub(super) fn disk(
        &mut self,
        name: &str,
        base: Option<&BaseDisk>,
        has_open_timeout: bool,
    ) -> Vec<BlockNode> {
        let filename = self.fdset(Path::new(DISK_FILE), false);
        let uses_io_uring = self.uses_io_uring;
        let Some(base) = base else {
            let file = writable_file(filename, None, uses_io_uring);
            return vec![overlay_node(name, file, None)];
        };
        let Some(lazy) = &base.lazy else {
            let file = writable_file(filename, None, uses_io_uring);
            let backing = Backing::Node(Box::new(self.image(base)));
            return vec![overlay_node(name, file, Some(backing))];
        };

        // The base is a separate node. Within the overlay's description, QEMU would mix it with the file name in the
        // overlay's header.
        let served = image_node(base, self.server(lazy, has_open_timeout)).named(SERVED_NODE);
        self.settling = Some(settling(name, base, uses_io_uring));
        vec![
            served,
            overlay_node(
                name,
                writable_file(filename, Some(OVERLAY_NODE.into()), uses_io_uring),
                Some(Backing::Named(SERVED_NODE.into())),
            ),
        ]
    }

    /// Describes the volume in a folder.
    pub(super) fn volume(&mut self, name: &str, folder: &Path) -> BlockNode {
        volume_node(
            name,
            self.fdset(&folder.join(DISK_FILE), false),
            self.uses_io_uring,
        )
    }

    fn server(&mut self, lazy: &LazyBase, has_open_timeout: bool) -> Storage {
        let folder = self.inherit(&lazy.server, FileAccess::Folder);
        Storage::Nbd {
            server: SocketAddress::Unix {
                path: format!("/proc/self/fd/{folder}/{LAZY_SOCKET}"),
            },
            export: String::new(),
            read_only: true,
            reconnect_delay: lazy.patience_s,
            open_timeout: has_open_timeout.then_some(OPEN_TIMEOUT_S),
        }
    }
}

fn aio(uses_io_uring: bool) -> Option<&'static str> {
    uses_io_uring.then_some("io_uring")
}

/// Describes a file that is written through the host's page cache. QEMU passes each flush of the guest on.
fn writable_file(filename: String, node_name: Option<String>, uses_io_uring: bool) -> Storage {
    Storage::File {
        filename,
        node_name,
        read_only: None,
        discard: Some(Discard::Unmap),
        aio: aio(uses_io_uring),
    }
}

pub(super) fn volume_node(name: &str, filename: String, uses_io_uring: bool) -> BlockNode {
    overlay_node(
        name,
        writable_file(filename, None, uses_io_uring),
        Some(Backing::Nothing),
    )
}

/// Describes the new file of a disk that changes its pool. The descriptor sets have that file, and the image below it.
pub(super) fn moved_node(
    name: &str,
    sets: [u32; 2],
    base: Option<&BaseDisk>,
    uses_io_uring: bool,
) -> BlockNode {
    let [own, image] = sets.map(|set| format!("/dev/fdset/{set}"));
    let backing = match base {
        Some(base) => Backing::Node(Box::new(image_node(base, Storage::file(image)))),
        None => Backing::Nothing,
    };
    overlay_node(name, writable_file(own, None, uses_io_uring), Some(backing))
}

/// Describes a read-only disk that QEMU reads from NBD servers. Their sockets are in the folder that QEMU has open as
/// `folder_fd`.
pub(super) fn served_node(disk: &ServedDisk, folder_fd: u32) -> BlockNode {
    let backing = match &disk.base {
        Some((socket, format)) => Backing::Node(Box::new(image_node_of(
            *format,
            served_file(folder_fd, socket),
        ))),
        None => Backing::Nothing,
    };
    BlockNode {
        backing: Some(backing),
        ..BlockNode::new(
            DiskFormat::Qcow2,
            served_file(folder_fd, &disk.socket),
            true,
        )
    }
}

fn served_file(folder_fd: u32, socket: &str) -> Storage {
    let path = format!("/proc/self/fd/{folder_fd}/{socket}");
    Storage::Nbd {
        server: SocketAddress::Unix { path },
        export: String::new(),
        read_only: true,
        reconnect_delay: SERVED_RECONNECT_S,
        open_timeout: None,
    }
}

pub(super) fn image_node(image: &BaseDisk, file: Storage) -> BlockNode {
    image_node_of(image.format, file)
}

fn image_node_of(format: DiskFormat, file: Storage) -> BlockNode {
    // An image has no backing file. If its header names a backing file, QEMU does not open it.
    let backing = (format == DiskFormat::Qcow2).then_some(Backing::Nothing);
    BlockNode {
        backing,
        ..BlockNode::new(format, file, true)
    }
}

fn overlay_node(name: &str, file: Storage, backing: Option<Backing>) -> BlockNode {
    BlockNode {
        discard: Some(Discard::Unmap),
        backing,
        detect_zeroes: Some(Discard::Unmap),
        ..BlockNode::new(DiskFormat::Qcow2, file, false).named(name)
    }
}

/// Returns the commands that switch a disk from the server to the file, in order. Only the third one affects the guest,
/// for some milliseconds.
fn settling(disk: &str, base: &BaseDisk, uses_io_uring: bool) -> Settling {
    let filename = format!("/dev/fdset/{SETTLED_SET}");
    let file = Storage::File {
        filename,
        node_name: None,
        read_only: Some(true),
        discard: None,
        aio: aio(uses_io_uring),
    };
    let overlay = overlay_node(
        disk,
        Storage::Named(OVERLAY_NODE.into()),
        Some(Backing::Named(SETTLED_NODE.into())),
    );

    let steps = vec![
        Request::new(&AddFd {
            fdset_id: SETTLED_SET,
        }),
        Request::new(&BlockdevAdd {
            node: image_node(base, file).named(SETTLED_NODE),
        }),
        Request::new(&BlockdevReopen {
            options: vec![overlay],
        }),
        Request::new(&BlockdevDel {
            node_name: SERVED_NODE.into(),
        }),
    ];
    let undo = vec![
        Request::new(&BlockdevDel {
            node_name: SETTLED_NODE.into(),
        }),
        Request::new(&RemoveFd {
            fdset_id: SETTLED_SET,
        }),
    ];
    Settling {
        base: base.path.clone(),
        steps,
        undo,
    }
}
