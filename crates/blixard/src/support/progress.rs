//! Progress of a command that waits: a status line, a bar for bytes, and the rate of a transfer that another node runs.
//!
//! All of it goes to standard error, and only if that is a terminal.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::output::{clean, note};

/// Interval of the spinner's steps: short enough to show that the program is alive.
const TICK: Duration = Duration::from_millis(120);
/// Wait before a command without a terminal prints that it is still waiting.
const NOTICE_AFTER: Duration = Duration::from_secs(5);
/// Time span for measuring a rate: long enough for a steady value, short enough for a current one.
const RATE_SPAN: Duration = Duration::from_secs(5);

fn new_bar(bytes_total: Option<u64>) -> ProgressBar {
    ProgressBar::with_draw_target(bytes_total, ProgressDrawTarget::stderr())
}

/// Status line that disappears when it is dropped.
#[derive(Debug)]
pub(crate) struct StatusLine(ProgressBar);

impl StatusLine {
    /// Creates an empty status line.
    pub(crate) fn start() -> Self {
        let bar = new_bar(None);
        let style = ProgressStyle::with_template("{spinner} {wide_msg} {elapsed}")
            .expect("the template is well formed");
        bar.set_style(style);
        bar.enable_steady_tick(TICK);
        Self(bar)
    }

    /// Replaces the text.
    pub(crate) fn set(&self, text: &str) {
        self.0.set_message(clean(text));
    }

    /// Without a terminal, prints the status once, after [`NOTICE_AFTER`]. Never returns.
    pub(crate) async fn print_without_terminal(&self) -> Infallible {
        if self.0.is_hidden() {
            tokio::time::sleep(NOTICE_AFTER).await;
            note(&format!("still waiting: {}", self.0.message()));
        }
        std::future::pending().await
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// Progress bar for bytes, with their rate.
#[derive(Debug, Clone)]
pub(crate) struct ByteBar(ProgressBar);

impl ByteBar {
    /// Creates a bar, with or without a known total.
    pub(crate) fn start(label: &str, bytes_total: Option<u64>) -> Self {
        let bar = new_bar(bytes_total);
        let template = match bytes_total {
            Some(_) => {
                "{msg} [{wide_bar:.}] {binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec} {eta}"
            }
            None => "{spinner} {msg} {binary_bytes} {binary_bytes_per_sec}",
        };
        bar.set_style(
            ProgressStyle::with_template(template)
                .expect("the templates are well formed")
                .progress_chars("=> "),
        );
        bar.set_message(clean(label));
        bar.enable_steady_tick(TICK);
        Self(bar)
    }

    /// Adds transferred bytes.
    pub(crate) fn add(&self, bytes: usize) {
        self.0.inc(bytes as u64);
    }

    /// Sets the number of bytes that are done. `bytes_before` of them were there before the transfer began.
    pub(crate) fn set(&self, bytes_done: u64, bytes_before: u64) {
        if self.0.position() < bytes_before {
            // Bytes from before the transfer must not count in the rate.
            self.0.set_position(bytes_before);
            self.0.reset_eta();
        }
        self.0.set_position(bytes_done);
    }

    /// Sets the number of all bytes, for a bar that was started with one.
    pub(crate) fn set_total(&self, bytes_total: u64) {
        self.0.set_length(bytes_total);
    }

    /// Replaces the text before the bar.
    pub(crate) fn set_label(&self, label: &str) {
        self.0.set_message(clean(label));
    }

    /// Removes the bar.
    pub(crate) fn remove(&self) {
        self.0.finish_and_clear();
    }
}

/// Shows the progress that a node reports in a bar, which disappears when this is dropped.
pub(crate) struct NodeBar {
    bar: ByteBar,
    label: String,
}

impl NodeBar {
    pub(crate) fn start(label: &str) -> Self {
        Self {
            bar: ByteBar::start(label, Some(0)),
            label: label.to_owned(),
        }
    }

    pub(crate) fn show(&self, progress: &blixard_api::ProgressView) {
        match &progress.delay {
            Some(delay) => self.bar.set_label(&format!("{}: {delay}", self.label)),
            None => self.bar.set_label(&self.label),
        }
        self.set(progress.bytes_done, progress.bytes_total);
    }

    pub(crate) fn set_label(&self, label: &str) {
        self.bar.set_label(label);
    }

    pub(crate) fn set(&self, bytes_done: u64, bytes_total: u64) {
        self.bar.set_total(bytes_total);
        self.bar.set(bytes_done, 0);
    }
}

impl Drop for NodeBar {
    fn drop(&mut self) {
        self.bar.remove();
    }
}

/// Rate of a transfer whose progress arrives at irregular times.
#[derive(Debug, Default)]
pub(crate) struct Rate {
    samples: Vec<(Instant, u64)>,
}

impl Rate {
    /// Takes the number of bytes done. Returns bytes per second once there are two values to compare.
    pub(crate) fn update(&mut self, at: Instant, bytes_done: u64) -> Option<u64> {
        if self
            .samples
            .last()
            .is_some_and(|(_, last)| bytes_done < *last)
        {
            self.samples.clear();
        }
        self.samples.push((at, bytes_done));
        let recent = |then: &Instant| at.duration_since(*then) <= RATE_SPAN;
        // One older entry stays, so that rare updates still give a rate.
        while self.samples.len() > 2 && !recent(&self.samples[1].0) {
            self.samples.remove(0);
        }
        let (then, before) = *self.samples.first()?;
        let ms = u64::try_from(at.duration_since(then).as_millis())
            .ok()
            .filter(|ms| *ms > 0)?;
        Some((bytes_done - before).saturating_mul(1000) / ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_that_of_the_last_seconds() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut rate = Rate::default();
        assert_eq!(rate.update(at(0), 0), None);
        assert_eq!(rate.update(at(1), 1000), Some(1000));
        assert_eq!(rate.update(at(2), 2000), Some(1000));
        for second in 3..20 {
            rate.update(at(second), 2000 + (second - 2) * 50);
        }
        assert_eq!(
            rate.update(at(20), 2900),
            Some(50),
            "the fast start is forgotten"
        );
        assert!(rate.samples.len() < 10, "old samples are removed");
        assert_eq!(rate.update(at(21), 10), None, "another transfer");
        assert_eq!(rate.update(at(121), 1010), Some(10), "updates may be rare");
    }
}
