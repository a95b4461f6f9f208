//! Output of the demo: one line per step with its duration, and the output of commands below it.

use std::time::{Duration, Instant};

/// Prints the steps with their durations.
pub(super) struct Progress {
    started: Instant,
    step_started: Instant,
}

impl Progress {
    /// Starts the time measurement of the first step.
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            started: now,
            step_started: now,
        }
    }

    /// Prints that a step is done, and starts the time measurement of the next step.
    pub(super) fn step_done(&mut self, what: &str) {
        println!("{:>7}  {what}", seconds(self.step_started.elapsed()));
        self.step_started = Instant::now();
    }

    /// Prints the output of a command, marked as such.
    pub(super) fn show_output(&self, output: &str) {
        for line in output.lines() {
            println!("         | {}", printable(line));
        }
    }

    /// Returns the time since the start of the demo.
    pub(super) fn elapsed(&self) -> String {
        seconds(self.started.elapsed())
    }

    /// Prints that the demo has succeeded.
    pub(super) fn finish(&self) {
        println!("demo: all steps passed in {}", self.elapsed());
    }
}

/// Formats a duration in seconds.
pub(super) fn seconds(span: Duration) -> String {
    format!("{:.1} s", span.as_secs_f64())
}

/// Removes control sequences and other control characters from a line of a guest's console.
fn printable(line: &str) -> String {
    let mut shown = String::new();
    let mut rest = line.chars().peekable();
    while let Some(c) = rest.next() {
        if c == '\x1b' && rest.next_if_eq(&'[').is_some() {
            // A control sequence ends with its first letter.
            while rest.next().is_some_and(|c| !c.is_ascii_alphabetic()) {}
        } else if !c.is_control() {
            shown.push(c);
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_sequences_are_removed_from_console_lines() {
        assert_eq!(printable("web:~# \x1b[6nuname -a\r"), "web:~# uname -a");
        assert_eq!(printable("\x1b[1;31mred\x1b[0m\x07 plain ü"), "red plain ü");
        assert_eq!(printable("cut short \x1b["), "cut short ");
        assert_eq!(printable(""), "");
    }
}
