//! Blocking exchanges with QEMU's second monitor or with the agent in a guest, with a time limit and a size limit.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::agent::GuestSyncDelimited;
use super::client::{Client, too_long};
use super::commands::{HumanMonitorCommand, JobCancel, QmpCapabilities, QueryJobs};
use super::message::{AGENT_MARK, Command, Message, QemuEvent, Reply, Request};

/// Maximum size of all answers of a session. The largest ones list the interfaces of a guest with many containers.
const ANSWERS_BYTES_MAX: usize = 1 << 20;

/// Number of sessions that this process has begun with monitors.
static MONITOR_SESSIONS: AtomicU64 = AtomicU64::new(0);

/// Connection that carries one command at a time. It waits for the events of jobs, and skips all others.
pub(crate) struct Session {
    client: Client,
    deadline: Instant,
    unread: VecDeque<Message>,
    /// Number of the events so far that have reported a new status of a job.
    job_changes: u64,
}

impl Session {
    fn new(stream: UnixStream, limit: Duration) -> io::Result<Session> {
        stream.set_write_timeout(Some(limit))?;
        let client = Client::new(stream, ANSWERS_BYTES_MAX);
        Ok(Session {
            client,
            deadline: Instant::now() + limit,
            unread: VecDeque::new(),
            job_changes: 0,
        })
    }

    /// Begins a session with a monitor.
    pub(crate) fn monitor(stream: UnixStream, limit: Duration) -> io::Result<Session> {
        let mut session = Session::new(stream, limit)?;
        // An answer or event for the previous client can precede the greeting.
        while !matches!(session.message()?, Message::Greeting) {}

        // An answer for the previous client can also follow the greeting, if that client has left during a command. A
        // unique request id identifies the answer for this session.
        let number = MONITOR_SESSIONS.fetch_add(1, Ordering::Relaxed);
        let id = format!("{}-{number}", std::process::id());
        let request = Request::new(&QmpCapabilities {}).with_id(&id);
        session.client.send(&request)?;
        loop {
            let reply = session.reply()?;
            if reply.id.as_ref() == Some(&id) {
                reply.answer::<QmpCapabilities>()?;
                return Ok(session);
            }
        }
    }

    /// Begins a session with a guest agent. The channel may still hold parts of an earlier session, in both directions.
    /// The agent echoes `id`, and all answers before that echo are skipped.
    pub(crate) fn agent(stream: UnixStream, limit: Duration, id: u32) -> io::Result<Session> {
        let mut session = Session::new(stream, limit)?;
        session.client.stream().write_all(&[AGENT_MARK])?;
        session
            .client
            .send(&Request::new(&GuestSyncDelimited { id }))?;
        while session.reply()?.answer::<GuestSyncDelimited>().ok() != Some(id) {}
        Ok(session)
    }

    /// Executes a command, and returns its answer.
    pub(crate) fn execute<C: Command>(&mut self, command: &C) -> io::Result<C::Output> {
        self.client.send(&Request::new(command))?;
        self.reply()?.answer::<C>()
    }

    /// Executes a command that takes a descriptor.
    pub(crate) fn execute_with_fd<C: Command>(
        &mut self,
        command: &C,
        fd: BorrowedFd<'_>,
    ) -> io::Result<C::Output> {
        self.client.send_with_fd(&Request::new(command), fd)?;
        self.client.flush()?;
        self.reply()?.answer::<C>()
    }

    /// Executes a command of the text monitor. Returns the text that it prints.
    pub(crate) fn execute_text(&mut self, command: &str) -> io::Result<String> {
        Ok(self
            .execute(&HumanMonitorCommand {
                command_line: command.to_owned(),
            })?
            .trim()
            .to_owned())
    }

    /// Returns QEMU's name for the status of a job, or `None` if there is no such job.
    pub(crate) fn job_status(&mut self, id: &str) -> io::Result<Option<String>> {
        Ok(self
            .execute(&QueryJobs {})?
            .into_iter()
            .find(|job| job.id == id)
            .map(|job| job.status))
    }

    /// Cancels a job, and waits until it is gone. Succeeds if there is no such job.
    pub(crate) fn end_job(&mut self, id: &str) -> io::Result<()> {
        // QEMU refuses this for a job that has ended or is ending. After any other failure, the query fails too.
        let _ = self.execute(&JobCancel { id: id.to_owned() });
        loop {
            // The events of the job's end can overtake an answer that still lists the job.
            let changes_before = self.job_changes;
            if self.job_status(id)?.is_none() {
                return Ok(());
            }
            while self.job_changes == changes_before {
                self.message()?;
            }
        }
    }

    /// Returns true once the session's time is over.
    pub(crate) fn is_late(&self) -> bool {
        Instant::now() >= self.deadline
    }

    fn reply(&mut self) -> io::Result<Reply> {
        loop {
            if let Message::Reply(reply) = self.message()? {
                return Ok(reply);
            }
        }
    }

    fn message(&mut self) -> io::Result<Message> {
        let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "no answer in time");
        loop {
            if let Some(message) = self.unread.pop_front() {
                if matches!(message, Message::Event(QemuEvent::JobStatusChange)) {
                    self.job_changes += 1;
                }
                return Ok(message);
            }

            let left = self
                .deadline
                .checked_duration_since(Instant::now())
                .filter(|left| !left.is_zero());
            self.client
                .stream()
                .set_read_timeout(Some(left.ok_or_else(timed_out)?))?;
            match self.client.receive() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(timed_out()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                messages => self.unread.extend(messages?),
            }
            if self.client.received_bytes() > ANSWERS_BYTES_MAX {
                return Err(too_long());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::agent::GuestFileOpen;
    use super::*;
    use std::io::BufRead;

    const LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn a_late_answer_for_the_previous_client_of_a_monitor_is_skipped() {
        for late in [r#"{"error": {"desc": "in use"}}"#, r#"{"return": "late"}"#] {
            let (ours, mut theirs) = UnixStream::pair().unwrap();
            let qemu = std::thread::spawn(move || {
                writeln!(theirs, "{{\"QMP\": {{}}}}\n{late}").unwrap();
                let mut requests = io::BufReader::new(&theirs).lines();
                for answer in [serde_json::json!({}), "own".into()] {
                    let line = requests.next().unwrap().unwrap();
                    let request: serde_json::Value = serde_json::from_str(&line).unwrap();
                    let mut reply = serde_json::json!({ "return": answer });
                    if let Some(id) = request.get("id") {
                        reply["id"] = id.clone();
                    }
                    writeln!(&theirs, "{reply}").unwrap();
                }
            });
            let mut session = Session::monitor(ours, LIMIT).unwrap();
            assert_eq!(session.execute_text("info").unwrap(), "own");
            qemu.join().unwrap();
        }
    }

    #[test]
    fn a_job_ends_although_its_last_event_precedes_an_answer_that_lists_it() {
        let event = r#"{"event": "JOB_STATUS_CHANGE", "data": {"status": "null", "id": "a"}}"#;
        let listed = r#"{"return": [{"id": "a", "status": "running"}]}"#;
        for order in [[event, listed], [listed, event]] {
            let (ours, theirs) = UnixStream::pair().unwrap();
            let answers = [r#"{"return": {}}"#, &order.join("\n"), r#"{"return": []}"#];
            std::thread::scope(|scope| {
                let qemu = scope.spawn(|| {
                    let requests = io::BufReader::new(&theirs).lines();
                    let answered = answers.iter().zip(requests);
                    answered
                        .map(|(answer, _)| writeln!(&theirs, "{answer}").unwrap())
                        .count()
                });
                Session::new(ours, LIMIT).unwrap().end_job("a").unwrap();
                assert_eq!(qemu.join().unwrap(), answers.len());
            });
        }
    }

    #[test]
    fn output_of_an_earlier_session_of_the_agent_is_skipped() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        theirs
            .write_all(
                b"{\"return\": 6}\n{\"ret\xff{\"return\": 7}\n{\"return\": 8}\n{\"return\": []}\n",
            )
            .unwrap();
        let mut session = Session::agent(ours, LIMIT, 7).unwrap();
        assert_eq!(session.execute(&GuestFileOpen { path: "/a" }).unwrap(), 8);

        let of_another_type = session.execute(&GuestFileOpen { path: "/a" }).unwrap_err();
        assert!(
            of_another_type
                .to_string()
                .starts_with("answer to guest-file-open"),
            "{of_another_type}"
        );
    }

    #[test]
    fn a_silent_or_endless_agent_ends_its_session() {
        let (ours, _theirs) = UnixStream::pair().unwrap();
        let silent = Session::agent(ours, Duration::from_millis(20), 7)
            .err()
            .unwrap();
        assert_eq!(silent.kind(), io::ErrorKind::TimedOut);
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let agent = std::thread::spawn(move || while theirs.write_all(&[b'a'; 4096]).is_ok() {});
        assert_eq!(
            Session::agent(ours, LIMIT, 7).err().unwrap().to_string(),
            "the answer is too long"
        );
        agent.join().unwrap();
    }
}
