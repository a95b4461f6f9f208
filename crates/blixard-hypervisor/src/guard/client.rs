//! Driver's end of `control.sock`.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::time::Duration;

use super::control::{GuardRequest, GuardResponse};
use crate::folder::{CONTROL_SOCKET, Folder};
use crate::permit::LeaseTerms;

/// Time limit for an answer. A guard answers within a millisecond, except on an overloaded host.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of an answer. The longest one explains why a request cannot be parsed. The limit is needed because a
/// guest that has escaped could answer in place of the guard when guests run as the node's user.
const ANSWER_BYTES_MAX: u64 = 4096;

/// Sends a stop request. Returns when the guard has accepted it.
pub(crate) fn request_stop(folder: &Folder, timeout: Duration) -> io::Result<()> {
    send(
        folder,
        GuardRequest::Stop {
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
        },
    )
}

/// Sends a kill request. Returns when the guard has accepted it.
pub(crate) fn request_kill(folder: &Folder) -> io::Result<()> {
    send(folder, GuardRequest::Kill)
}

/// Asks a guard to switch its guest to the file of its base. Returns when the guard has begun.
pub(crate) fn request_settle(folder: &Folder) -> io::Result<()> {
    send(folder, GuardRequest::Settle)
}

/// Asks a guard to put the guest of a placement under the lease. Returns when its timer is set.
pub(crate) fn request_enforce(folder: &Folder, epoch: u64, terms: LeaseTerms) -> io::Result<()> {
    send(folder, GuardRequest::Enforce { epoch, terms })
}

/// Asks a guard to stop enforcing the lease, unless its `LeaseTerms` have a higher `number`.
pub(crate) fn request_release(folder: &Folder, number: u64) -> io::Result<()> {
    send(folder, GuardRequest::Release { number })
}

/// Forbids a guard to resume its guest, or allows it again.
pub(crate) fn request_hold(folder: &Folder, is_held: bool) -> io::Result<()> {
    send(folder, GuardRequest::Hold { is_held })
}

/// Asks a guard to save its guest and to end. Returns when the guard has begun.
pub(crate) fn request_suspend(folder: &Folder) -> io::Result<()> {
    send(folder, GuardRequest::Suspend)
}

fn send(folder: &Folder, request: GuardRequest) -> io::Result<()> {
    let mut stream = folder.connect(CONTROL_SOCKET)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    stream.set_write_timeout(Some(ANSWER_TIMEOUT))?;

    let mut line = serde_json::to_vec(&request)?;
    line.push(b'\n');
    stream.write_all(&line)?;

    let mut answer = String::new();
    if BufReader::new(stream.take(ANSWER_BYTES_MAX)).read_line(&mut answer)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    match serde_json::from_str(&answer)? {
        GuardResponse::Accepted => Ok(()),
        GuardResponse::Refused(reason) => Err(io::Error::other(reason)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn an_endless_answer_is_cut_off() {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join(CONTROL_SOCKET)).unwrap();
        let guard = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut sent = 0;
            // The client closes the connection when it has read the maximum.
            while sent < 64 << 20 && stream.write_all(&[b'a'; 4096]).is_ok() {
                sent += 4096;
            }
            sent
        });
        let error = request_kill(&Folder::new(dir.path().to_owned())).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
        let sent = guard.join().unwrap();
        assert!(sent < 4 << 20, "{sent} bytes were taken for one answer");
    }
}
