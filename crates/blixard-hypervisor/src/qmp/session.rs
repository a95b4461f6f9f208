//! Blocking exchanges with QEMU's second monitor or with the agent in a guest. Both send one JSON value per line.
//!
//! The other side may be under the control of the guest, so a session has a time limit and a size limit.

use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use serde_json::{Value, json};

/// Maximum size of all answers of a session. The largest ones list the interfaces of a guest with many containers.
const ANSWERS_BYTES_MAX: usize = 1 << 20;
/// Byte with which the guest agent marks the end of earlier output, and which resets its parser.
const AGENT_MARK: u8 = 0xff;

/// Connection that carries one command at a time.
pub(crate) struct Session {
    stream: UnixStream,
    deadline: Instant,
    inbox: Vec<u8>,
    received_bytes: usize,
}

impl Session {
    fn new(stream: UnixStream, limit: Duration) -> io::Result<Session> {
        stream.set_write_timeout(Some(limit))?;
        Ok(Session { stream, deadline: Instant::now() + limit, inbox: vec![], received_bytes: 0 })
    }

    /// Begins a session with a monitor.
    pub(crate) fn monitor(stream: UnixStream, limit: Duration) -> io::Result<Session> {
        let mut session = Session::new(stream, limit)?;
        // An answer or event for the previous client can precede the greeting.
        while session.message()?.get("QMP").is_none() {}
        session.execute("qmp_capabilities", json!({}))?;
        Ok(session)
    }

    /// Begins a session with a guest agent. The channel may still hold parts of an earlier session, in both directions;
    /// `id` tells this one from those.
    pub(crate) fn agent(stream: UnixStream, limit: Duration, id: u32) -> io::Result<Session> {
        let mut session = Session::new(stream, limit)?;
        session.stream.write_all(&[AGENT_MARK])?;
        session.stream.write_all(line("guest-sync-delimited", json!({ "id": id })).as_bytes())?;
        while session.message()?["return"] != id {}
        Ok(session)
    }

    /// Executes a command, and returns its result.
    pub(crate) fn execute(&mut self, command: &str, arguments: Value) -> io::Result<Value> {
        self.stream.write_all(line(command, arguments).as_bytes())?;
        self.answer()
    }

    /// Executes a command of the monitor for people, which has some that QMP lacks. Returns the text that it prints.
    pub(crate) fn execute_text(&mut self, command: &str) -> io::Result<String> {
        let printed = self.execute("human-monitor-command", json!({ "command-line": command }))?;
        Ok(printed.as_str().unwrap_or_default().trim().to_owned())
    }

    /// Passes a descriptor to QEMU, which then knows it by this name.
    pub(crate) fn pass(&mut self, name: &str, fd: BorrowedFd<'_>) -> io::Result<()> {
        let line = line("getfd", json!({ "fdname": name }));
        let (parts, fds) = ([IoSlice::new(line.as_bytes())], [fd.as_raw_fd()]);
        let with = [ControlMessage::ScmRights(&fds)];
        let sent = sendmsg::<()>(self.stream.as_raw_fd(), &parts, &with, MsgFlags::MSG_NOSIGNAL, None)?;
        self.stream.write_all(&line.as_bytes()[sent..])?;
        self.answer().map(drop)
    }

    fn answer(&mut self) -> io::Result<Value> {
        loop {
            let mut message = self.message()?;
            if let Some(result) = message.get_mut("return") {
                return Ok(result.take());
            }
            if let Some(error) = message.get("error") {
                return Err(io::Error::other(error["desc"].as_str().unwrap_or("it gave no reason").to_owned()));
            }
        }
    }

    /// Returns the next line as JSON, or null if it is none.
    fn message(&mut self) -> io::Result<Value> {
        let mut searched = 0;
        loop {
            if let Some(at) = self.inbox[searched..].iter().position(|&byte| byte == b'\n') {
                let line: Vec<u8> = self.inbox.drain(..=searched + at).collect();
                let after_mark = line.rsplit(|&byte| byte == AGENT_MARK).next().unwrap_or_default();
                return Ok(serde_json::from_slice(after_mark).unwrap_or_default());
            }
            searched = self.inbox.len();
            self.receive()?;
        }
    }

    fn receive(&mut self) -> io::Result<()> {
        let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "no answer in time");
        let left = self.deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero());
        self.stream.set_read_timeout(Some(left.ok_or_else(timed_out)?))?;
        let mut buffer = [0; 4096];
        let got = match self.stream.read(&mut buffer) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(timed_out()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            got => got?,
        };
        self.inbox.extend_from_slice(&buffer[..got]);
        self.received_bytes += got;
        if self.received_bytes > ANSWERS_BYTES_MAX { Err(io::Error::other("the answer is too long")) } else { Ok(()) }
    }
}

fn line(command: &str, arguments: Value) -> String {
    format!("{}\n", json!({ "execute": command, "arguments": arguments }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn output_of_an_earlier_session_of_the_agent_is_skipped() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        theirs.write_all(b"{\"return\": 6}\n{\"ret\xff{\"return\": 7}\n{\"return\": \"new\"}\n").unwrap();
        let mut session = Session::agent(ours, LIMIT, 7).unwrap();
        assert_eq!(session.execute("guest-ping", json!({})).unwrap(), "new");
    }

    #[test]
    fn a_silent_or_endless_agent_ends_its_session() {
        let (ours, _theirs) = UnixStream::pair().unwrap();
        let silent = Session::agent(ours, Duration::from_millis(20), 7).err().unwrap();
        assert_eq!(silent.kind(), io::ErrorKind::TimedOut);
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let agent = std::thread::spawn(move || while theirs.write_all(&[b'a'; 4096]).is_ok() {});
        assert_eq!(Session::agent(ours, LIMIT, 7).err().unwrap().to_string(), "the answer is too long");
        agent.join().unwrap();
    }
}
