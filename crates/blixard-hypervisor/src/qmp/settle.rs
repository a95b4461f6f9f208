//! Steps that switch a running guest from the image server to the file of its base. The monitor sends them one at a
//! time and waits for the answer to each.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::message::Request;

/// Commands that switch a guest from an image server to the file of its base. They are part of the guard's plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settling {
    /// Path of the file.
    pub(crate) base: PathBuf,
    /// Commands for the monitor, in order. The file's descriptor is sent with the first one.
    pub(crate) steps: Vec<Request>,
    /// Commands that undo the steps after a failure, so that they can be repeated.
    pub(crate) undo: Vec<Request>,
}

/// State of a switch.
pub(super) struct Switch {
    settling: Settling,
    /// Index of the step whose answer is pending.
    pending: Option<usize>,
}

/// Consequence of the answer to a step.
pub(super) enum Progress {
    Next(Request),
    Failed { detail: String, undo: Vec<Request> },
    Done,
}

impl Switch {
    pub(super) fn new(settling: Settling) -> Self {
        Self {
            settling,
            pending: None,
        }
    }

    /// Passes the first step and the file of the base to `send`, unless the switch is in progress.
    pub(super) fn begin(
        &mut self,
        send: impl FnOnce(Request, &File) -> io::Result<()>,
    ) -> Result<(), String> {
        if self.pending.is_some() {
            return Ok(());
        }

        let Settling { base, steps, .. } = &self.settling;
        let file = File::open(base).map_err(|error| format!("open {}: {error}", base.display()))?;
        let first = steps.first().ok_or("the plan has no steps")?.clone();
        send(first, &file)
            .map_err(|error| format!("pass the image file to the hypervisor: {error}"))?;
        self.pending = Some(0);
        Ok(())
    }

    /// Handles the answer to the pending step. Returns `None` if no step is pending.
    pub(super) fn advance(&mut self, answer: Result<(), String>) -> Option<Progress> {
        let next = self.pending.take()? + 1;
        Some(match (answer, self.settling.steps.get(next)) {
            // The last step only deletes the unused block node of the server, so its failure does no harm.
            (_, None) => Progress::Done,
            (Ok(()), Some(step)) => {
                self.pending = Some(next);
                Progress::Next(step.clone())
            }
            (Err(detail), Some(_)) => Progress::Failed {
                detail,
                undo: self.settling.undo.clone(),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::net::UnixStream;
    use std::path::Path;

    use serde_json::{Value, json};

    use super::super::{Event, Monitor};
    use super::*;

    /// Returns a monitor that is ready, and its other end.
    fn monitor(base: &Path) -> (Monitor, BufReader<UnixStream>) {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        // Plans of all releases have their requests in this form.
        let request =
            |name| serde_json::from_value(json!({ "execute": name, "arguments": {} })).unwrap();
        let steps = ["one", "two", "three"].map(request).into();
        let undo = vec![request("back")];
        let mut monitor = Monitor::new(
            ours,
            Some(Settling {
                base: base.to_owned(),
                steps,
                undo,
            }),
        )
        .unwrap();
        theirs
            .write_all(b"{\"return\": {}, \"id\": \"ready\"}\n")
            .unwrap();
        assert_eq!(monitor.receive(), Some(vec![Event::Ready]));
        let mut theirs = BufReader::new(theirs);
        assert_eq!(next_command(&mut theirs)["execute"], "query-status");
        (monitor, theirs)
    }

    fn next_command(theirs: &mut BufReader<UnixStream>) -> Value {
        let mut line = String::new();
        theirs.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap()
    }

    /// Answers the pending command, and returns the events that follow.
    fn answer(
        monitor: &mut Monitor,
        theirs: &mut BufReader<UnixStream>,
        reply: &Value,
    ) -> Vec<Event> {
        let mut reply = reply.clone();
        reply["id"] = next_command(theirs)["id"].clone();
        theirs
            .get_mut()
            .write_all(format!("{reply}\n").as_bytes())
            .unwrap();
        monitor.receive().unwrap()
    }

    #[test]
    fn each_step_waits_for_the_previous_answer() {
        let base = tempfile::NamedTempFile::new().unwrap();
        let (mut monitor, mut theirs) = monitor(base.path());
        monitor.settle().unwrap();
        monitor.settle().unwrap();
        let good = json!({ "return": {} });
        assert_eq!(answer(&mut monitor, &mut theirs, &good), []);
        assert_eq!(answer(&mut monitor, &mut theirs, &good), []);
        assert_eq!(
            answer(&mut monitor, &mut theirs, &good),
            [Event::Settled(Ok(()))]
        );

        theirs
            .get_mut()
            .write_all(b"{\"return\": {}, \"id\": \"settle\"}\n")
            .unwrap();
        assert_eq!(
            monitor.receive(),
            Some(vec![]),
            "an answer without a command"
        );
    }

    #[test]
    fn a_failed_step_is_undone_and_the_switch_can_be_repeated() {
        let base = tempfile::NamedTempFile::new().unwrap();
        let (mut monitor, mut theirs) = monitor(base.path());
        monitor.settle().unwrap();
        let bad = json!({ "error": { "class": "GenericError", "desc": "no such node" } });
        let ended = answer(&mut monitor, &mut theirs, &bad);
        assert_eq!(ended, [Event::Settled(Err("no such node".to_owned()))]);
        assert_eq!(
            next_command(&mut theirs),
            json!({ "execute": "back", "arguments": {} })
        );
        monitor.settle().unwrap();
        assert_eq!(next_command(&mut theirs)["execute"], "one");
    }

    #[test]
    fn a_missing_file_is_reported_before_the_first_step() {
        let (mut monitor, _theirs) = monitor(Path::new("/no/such/file"));
        assert!(monitor.settle().unwrap_err().contains("/no/such/file"));
    }
}
