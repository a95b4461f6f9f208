//! Has a running QEMU pass the writes of its guest to the guard, and asks the guard for a stream of them.
//!
//! ```text
//! device -> raw -> blklogwrites -> qcow2
//!                       +-> NBD -> guard
//! ```
//!
//! The node `raw` is needed. Without it, a write with FUA directly after a flush causes no flush in the log, and so would
//! not wait for the replica. `log_probe.rs` checks that on each host.
//!
//! The job of a point has a filter of its own above `qcow2`, which drops each discard and reports success. The log would
//! still have that discard, and the replica would get zeros that the disk lacks. So while a point is being read, a
//! further node `raw` at the top drops the discards before the log sees them.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use blixard_core::StreamId;
use blixard_core::stream::WriteLogStatus;
use serde_json::json;

use super::QemuDriver;
use super::nodes::DiskNode;
use super::point::{self, running};
use crate::driver::GuestError;
use crate::folder::{Folder, MIRROR_FILE, WRITES_SOCKET};
use crate::launch::Launch;
use crate::qmp::Session;
use crate::qmp::commands::{AddLogFilter, Getfd, NamedNode, QueryNamedBlockNodes, SetDrive};
use crate::qmp::drives::QueryBlock;
use crate::sessions::{MONITOR_TIMEOUT, monitor};
use crate::write_log::{LogRequest, LogResponse, OpenStream, read_line, write_line};

/// Beginning of the name of the top node of a filter. The name of its disk's node follows.
const LOGGED_PREFIX: &str = "logged-";
/// The same for the node above a filter that drops discards.
const NO_DISCARD_PREFIX: &str = "no-discard-";
/// Name under which QEMU gets its connection to the guard.
const LOG_FD: &str = "write-log";

/// Sends a request to the guard. Returns the status after it, and the connection.
fn ask_guard(
    folder: &Folder,
    request: &LogRequest,
) -> Result<(WriteLogStatus, UnixStream), GuestError> {
    let socket = match folder.connect(WRITES_SOCKET) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let plan = folder.plan().map_err(io::Error::other)?;
            if plan.is_none_or(|plan| plan.has_write_log) {
                return Err(GuestError::NotRunning);
            }
            return Err(GuestError::NeedsRestart(
                "an earlier release of Blixard has started the guest",
            ));
        }
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            return Err(GuestError::NotRunning);
        }
        socket => socket?,
    };

    socket.set_read_timeout(Some(MONITOR_TIMEOUT))?;
    write_line(&socket, request)?;
    let response: LogResponse = read_line(&mut &socket)?;
    socket.set_read_timeout(None)?;
    Ok((response.map_err(io::Error::other)?, socket))
}

/// Returns the name of the top node of the filter above a disk's node.
pub(super) fn logged_name(node: &str) -> String {
    format!("{LOGGED_PREFIX}{node}")
}

fn no_discard_name(node: &str) -> String {
    format!("{NO_DISCARD_PREFIX}{node}")
}

/// Returns the node through which the guest reaches a disk: the top of its filter if it has one, and otherwise `node`
/// itself.
pub(super) fn top_node(monitor: &mut Session, node: String) -> io::Result<String> {
    for top in [logged_name(&node), no_discard_name(&node)] {
        if device_of(monitor, &top)?.is_some() {
            return Ok(top);
        }
    }
    Ok(node)
}

/// Returns the path of the device that uses a node directly.
fn device_of(monitor: &mut Session, node: &str) -> io::Result<Option<String>> {
    for drive in monitor.execute(&QueryBlock {})? {
        if drive.inserted.is_none_or(|medium| medium.node_name != node) {
            continue;
        }
        // QEMU names a device that has an id only by that id.
        if drive.qdev.starts_with('/') {
            return Ok(Some(drive.qdev));
        }
        return Ok(Some(format!("/machine/peripheral/{}", drive.qdev)));
    }
    Ok(None)
}

fn set_drive(monitor: &mut Session, device: String, node: &str) -> io::Result<()> {
    let command = SetDrive {
        path: device,
        property: "drive",
        value: node.to_owned(),
    };
    monitor.execute(&command).map(drop)
}

/// Returns the command that adds a filter above the node of a disk.
pub(super) fn filter_above(node: &str, log: &serde_json::Value) -> AddLogFilter {
    AddLogFilter {
        driver: "raw",
        node_name: logged_name(node),
        discard: "unmap",
        file: json!({ "driver": "blklogwrites", "discard": "unmap", "file": node, "log": log }),
    }
}

/// Puts a filter between the node of a disk and its device. No job may use the node.
fn insert_filter(
    monitor: &mut Session,
    folder: &Folder,
    disk: &str,
    node: &str,
) -> Result<(), GuestError> {
    let device = device_of(monitor, node)?;
    let device = device.ok_or_else(|| io::Error::other("the guest is getting a volume"))?;
    let logged = logged_name(node);
    // An interrupted call may have left a filter without a device.
    running::delete_node(monitor, &logged)?;

    let disk = disk.to_owned();
    let (_, socket) = ask_guard(folder, &LogRequest::Serve { disk })?;
    monitor.execute_with_fd(&Getfd { fdname: LOG_FD }, socket.as_fd())?;
    let log = json!({ "driver": "nbd", "server": { "type": "fd", "str": LOG_FD } });
    let added = monitor.execute(&filter_above(node, &log));

    if let Err(error) = added.and_then(|_| set_drive(monitor, device, &logged)) {
        // QEMU keeps the filter if it has only answered late, and the next call finds that filter.
        let _ = running::delete_node(monitor, &logged);
        let needed = "that needs QEMU 6.2 or newer, with the driver blklogwrites";
        let text = format!("QEMU cannot log the writes of a disk ({error}); {needed}");
        return Err(io::Error::new(error.kind(), text).into());
    }
    Ok(())
}

/// Keeps the guest's discards from the filter of a disk, if the disk has one. A job may use the disk only afterwards.
pub(super) fn stop_discards(monitor: &mut Session, node: &str) -> io::Result<()> {
    let logged = logged_name(node);
    let Some(device) = device_of(monitor, &logged)? else {
        return Ok(());
    };
    let top = no_discard_name(node);
    // An interrupted call may have left the node without a device.
    running::delete_node(monitor, &top)?;

    monitor.execute(&AddLogFilter {
        driver: "raw",
        node_name: top.clone(),
        discard: "ignore",
        file: json!(logged),
    })?;
    set_drive(monitor, device, &top)
}

/// Lets the guest's discards reach all filters again. No job may use a disk.
pub(super) fn resume_discards(monitor: &mut Session) -> io::Result<()> {
    remove_top_nodes(monitor, NO_DISCARD_PREFIX, logged_name)
}

/// Removes each node whose name is a prefix and the name of a disk's node. Its device gets the node that `below` names.
fn remove_top_nodes(
    monitor: &mut Session,
    prefix: &str,
    below: fn(&str) -> String,
) -> io::Result<()> {
    for NamedNode { node_name, .. } in monitor.execute(&QueryNamedBlockNodes { flat: true })? {
        let Some(disk_node) = node_name.strip_prefix(prefix) else {
            continue;
        };
        if let Some(device) = device_of(monitor, &node_name)? {
            set_drive(monitor, device, &below(disk_node))?;
        }
        running::delete_node(monitor, &node_name)?;
    }
    Ok(())
}

/// Removes all filters. No job may use a disk. Fails while the guard has a stream, whose flushes must keep waiting.
pub(super) fn remove_filters(folder: &Folder) -> Result<(), GuestError> {
    let status = match ask_guard(folder, &LogRequest::Status) {
        Err(GuestError::NeedsRestart(_)) => return Ok(()),
        asked => asked?.0,
    };
    if status.stream.is_some() {
        let reason = "the guest's flushes still wait for a replica";
        return Err(io::Error::new(io::ErrorKind::Interrupted, reason).into());
    }

    let mut monitor = monitor(folder)?;
    Ok(remove_top_nodes(
        &mut monitor,
        LOGGED_PREFIX,
        str::to_owned,
    )?)
}

impl QemuDriver {
    pub(super) fn open_write_stream(
        &self,
        launch: &Launch,
        stream: StreamId,
    ) -> Result<OpenStream, GuestError> {
        self.with_guest(&launch.vm, |folder| {
            // This fails for the guard of an earlier release, before anything has changed.
            ask_guard(folder, &LogRequest::Status)?;

            let mut disks = Vec::new();
            let mut disk_bytes = Vec::new();
            for disk in point::logged_disks(folder, launch)? {
                if top_node(&mut monitor(folder)?, disk.node.clone())? == disk.node {
                    self.end_jobs_for_filters(folder, &launch.vm)?;
                    insert_filter(&mut monitor(folder)?, folder, &disk.id, &disk.node)?;
                }
                disks.push(disk.id);
                disk_bytes.push(disk.bytes);
            }

            let (_, socket) = ask_guard(folder, &LogRequest::Open { stream, disks })?;
            Ok(OpenStream { socket, disk_bytes })
        })
    }

    pub(super) fn status_of_write_log(&self, vm: &str) -> Result<WriteLogStatus, GuestError> {
        self.ask_guard_of(vm, &LogRequest::Status)
    }

    pub(super) fn release_write_stream(
        &self,
        vm: &str,
        stream: StreamId,
    ) -> Result<(), GuestError> {
        self.ask_guard_of(vm, &LogRequest::Release { stream })?;
        Ok(())
    }

    /// Sends a request without the VM's lock. The holder of that lock may wait for QEMU, which waits for a held flush.
    fn ask_guard_of(&self, vm: &str, request: &LogRequest) -> Result<WriteLogStatus, GuestError> {
        let folder = self.folder(vm).ok_or(GuestError::NotRunning)?;
        match ask_guard(&folder, request) {
            Err(GuestError::NeedsRestart(_)) => Ok(WriteLogStatus::default()),
            asked => Ok(asked?.0),
        }
    }

    pub(super) fn remove_write_log(&self, vm: &str) -> Result<(), GuestError> {
        self.with_guest(vm, |folder| {
            self.end_jobs_for_filters(folder, vm)?;
            remove_filters(folder)
        })
    }

    /// Makes sure that no job uses a disk. A job has a filter of its own, which a change of the device's node would
    /// bypass. The caller holds the VM's lock.
    fn end_jobs_for_filters(&self, folder: &Folder, vm: &str) -> Result<(), GuestError> {
        self.end_idle_mirror(folder)?;
        if !self.point_slots.is_idle(vm) || folder.path().join(MIRROR_FILE).exists() {
            let reason = "a backup or another copy is reading the disks";
            return Err(io::Error::new(io::ErrorKind::Interrupted, reason).into());
        }
        running::end_all(folder)
    }
}

/// Removes the filter of a volume that has lost its device.
pub(super) fn delete_filter(monitor: &mut Session, node: DiskNode<'_>) -> io::Result<()> {
    running::delete_node(monitor, &logged_name(&node.name()))
}
