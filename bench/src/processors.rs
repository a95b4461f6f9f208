//! Gives two processes nearly the same speed, on a machine whose processors change their speeds.
//!
//! Two equal emulated boots differ by seconds if one follows the other, and by a second if they run side by side. They
//! mostly differ less if they also exchange their processors several times a second.

use anyhow::{Context, Result};
use std::process::Command;
use std::thread;
use std::time::Duration;
use xtask::process;

const EXCHANGE_EVERY: Duration = Duration::from_millis(100);

/// Lets two processes exchange the first two processors until `is_done`.
pub(super) fn exchange_until(mut pids: [u32; 2], is_done: impl Fn() -> bool) -> Result<()> {
    while !is_done() {
        for (processor, pid) in pids.iter().enumerate() {
            let mut taskset = Command::new("taskset");
            taskset.args(["--all-tasks", "--cpu-list", "--pid"]);
            taskset.args([processor.to_string(), pid.to_string()]);
            // This fails when a thread ends at that moment.
            process::output(&mut taskset)
                .or_else(|_| process::output(&mut taskset))
                .context("give QEMU one of two processors")?;
        }
        pids.reverse();
        thread::sleep(EXCHANGE_EVERY);
    }
    Ok(())
}
