//! Driver's end of `control.sock`.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::time::Duration;

use super::control::{GuardResponse, Order};
use crate::folder::{CONTROL_SOCKET, Folder};
use crate::permit::LeaseTerms;

/// Time limit for an answer. A guard answers within a millisecond, except on an overloaded host.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of an answer. The longest one explains why an order cannot be parsed. The limit is needed because a
/// guest that has escaped could answer in place of the guard when guests run as the node's user.
const ANSWER_BYTES_MAX: u64 = 4096;

/// Sends a stop order. Returns when the guard has accepted it.
pub(crate) fn order_stop(folder: &Folder, timeout: Duration) -> io::Result<()> {
    send(
        folder,
        Order::Stop {
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
        },
    )
}

/// Sends a kill order. Returns when the guard has accepted it.
pub(crate) fn order_kill(folder: &Folder) -> io::Result<()> {
    send(folder, Order::Kill)
}

/// Orders a guard to switch its guest to the file of its base. Returns when the guard has begun.
pub(crate) fn order_settle(folder: &Folder) -> io::Result<()> {
    send(folder, Order::Settle)
}

/// Orders a guard to put the guest of a placement under the lease. Returns when its timer is set.
pub(crate) fn order_enforce(folder: &Folder, epoch: u64, terms: LeaseTerms) -> io::Result<()> {
    send(folder, Order::Enforce { epoch, terms })
}

/// Orders a guard to end all protections up to a number.
pub(crate) fn order_release(folder: &Folder, number: u64) -> io::Result<()> {
    send(folder, Order::Release { number })
}

/// Orders a guard to resume its guest no more, or to end that.
pub(crate) fn order_hold(folder: &Folder, is_held: bool) -> io::Result<()> {
    send(folder, Order::Hold { is_held })
}

/// Orders a guard to save its guest and to end. Returns when the guard has begun.
pub(crate) fn order_suspend(folder: &Folder) -> io::Result<()> {
    send(folder, Order::Suspend)
}

fn send(folder: &Folder, order: Order) -> io::Result<()> {
    let mut stream = folder.connect(CONTROL_SOCKET)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    stream.set_write_timeout(Some(ANSWER_TIMEOUT))?;
    let mut line = serde_json::to_vec(&order)?;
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
        let error = order_kill(&Folder::new(dir.path().to_owned())).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
        let sent = guard.join().unwrap();
        assert!(sent < 4 << 20, "{sent} bytes were taken for one answer");
    }
}
