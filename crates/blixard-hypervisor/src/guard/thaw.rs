//! Thaws the file systems of a guest that a node has frozen and not thawed, for example because the node has died.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;

use crate::folder::{AGENT_SOCKET, FROZEN_FILE, Folder};
use crate::qmp::agent::GuestFsfreezeThaw;
use crate::qmp::{AGENT_MARK, Request};

#[derive(Default)]
pub(super) struct Thaw {
    /// Modification time of `FROZEN_FILE` at the last check, in seconds and nanoseconds. It identifies one freeze.
    marked_at: Option<(i64, i64)>,
    /// Connection on which the last thaw command was sent. It stays open until the next check, because QEMU may drop
    /// the unread input of a closed connection.
    connection: Option<UnixStream>,
}

impl Thaw {
    /// Thaws the guest if the same freeze was already marked at the last check.
    pub(super) fn check(&mut self, folder: &Folder) {
        self.connection = None;
        let mark = folder.path().join(FROZEN_FILE);
        let marked_at = mark
            .metadata()
            .ok()
            .map(|facts| (facts.mtime(), facts.mtime_nsec()));
        if std::mem::replace(&mut self.marked_at, marked_at) != marked_at || marked_at.is_none() {
            return;
        }

        // After a failure the mark stays, and the next check tries again.
        let Ok(mut agent) = folder.connect(AGENT_SOCKET) else {
            return;
        };
        let request = [
            &[AGENT_MARK],
            Request::new(&GuestFsfreezeThaw {}).line().as_bytes(),
        ]
        .concat();
        if agent.write_all(&request).is_ok() {
            let _ = std::fs::remove_file(mark);
            self.connection = Some(agent);
        }
    }
}
