//! Switches a running guest from the image server to the file of its base. It sends the commands of the plan one at a
//! time and waits for the answer to each.

use std::fs::File;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Monitor;

/// Commands that switch a guest from an image server to the file of its base. They are part of the guard's plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settling {
    /// Path of the file.
    pub(crate) base: PathBuf,
    /// Commands for the monitor, in order. The file's descriptor is sent with the first one.
    pub(crate) steps: Vec<Value>,
    /// Commands that undo the steps after a failure, so that they can be repeated.
    pub(crate) undo: Vec<Value>,
}

impl Monitor {
    /// Begins to switch the guest to the file of its base, unless that is in progress or done. The result follows as
    /// [`Event::Settled`](super::Event::Settled).
    pub(crate) fn settle(&mut self) -> Result<(), String> {
        let (Some(settling), None) = (&self.settling, self.settling_step) else { return Ok(()) };
        let file = File::open(&settling.base);
        let file = file.map_err(|error| format!("open {}: {error}", settling.base.display()))?;
        let first = settling.steps.first().ok_or("the plan has no steps")?.clone();
        self.execute_with_file(&first, &file)
            .map_err(|error| format!("pass the image file to the hypervisor: {error}"))?;
        self.settling_step = Some(0);
        Ok(())
    }

    /// Handles the answer to a step and sends the next one. Returns the result once the switch has ended.
    pub(super) fn continue_settling(&mut self, answer: Result<(), String>) -> Option<Result<(), String>> {
        let next = self.settling_step.take()? + 1;
        let settling = self.settling.take()?;
        let result = match (answer, settling.steps.get(next)) {
            // The last step only deletes the unused block node of the server, so its failure does no harm.
            (_, None) => return Some(Ok(())),
            (Ok(()), Some(step)) => {
                self.execute_with_answer(step);
                self.settling_step = Some(next);
                None
            }
            (Err(detail), Some(_)) => {
                for command in &settling.undo {
                    self.execute(command);
                }
                Some(Err(detail))
            }
        };
        self.settling = Some(settling);
        result
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::net::UnixStream;
    use std::path::Path;

    use serde_json::json;

    use super::super::Event;
    use super::*;

    /// Returns a monitor that is ready, and its other end.
    fn monitor(base: &Path) -> (Monitor, BufReader<UnixStream>) {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let steps = ["one", "two", "three"].map(|name| json!({ "execute": name })).into();
        let undo = vec![json!({ "execute": "back" })];
        let mut monitor = Monitor::new(ours, Some(Settling { base: base.to_owned(), steps, undo })).unwrap();
        theirs.write_all(b"{\"return\": {}, \"id\": \"ready\"}\n").unwrap();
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
    fn answer(monitor: &mut Monitor, theirs: &mut BufReader<UnixStream>, reply: &Value) -> Vec<Event> {
        let mut reply = reply.clone();
        reply["id"] = next_command(theirs)["id"].clone();
        theirs.get_mut().write_all(format!("{reply}\n").as_bytes()).unwrap();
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
        assert_eq!(answer(&mut monitor, &mut theirs, &good), [Event::Settled(Ok(()))]);
        assert_eq!(monitor.continue_settling(Ok(())), None, "an answer without a command");
    }

    #[test]
    fn a_failed_step_is_undone_and_the_switch_can_be_repeated() {
        let base = tempfile::NamedTempFile::new().unwrap();
        let (mut monitor, mut theirs) = monitor(base.path());
        monitor.settle().unwrap();
        let bad = json!({ "error": { "class": "GenericError", "desc": "no such node" } });
        let ended = answer(&mut monitor, &mut theirs, &bad);
        assert_eq!(ended, [Event::Settled(Err("no such node".to_owned()))]);
        assert_eq!(next_command(&mut theirs), json!({ "execute": "back" }));
        monitor.settle().unwrap();
        assert_eq!(next_command(&mut theirs)["execute"], "one");
    }

    #[test]
    fn a_missing_file_is_reported_before_the_first_step() {
        let (mut monitor, _theirs) = monitor(Path::new("/no/such/file"));
        assert!(monitor.settle().unwrap_err().contains("/no/such/file"));
    }
}
