//! Backoff between the starts of a node that systemd restarts again and again.
//!
//! systemd's own backoff (`RestartSteps=`) is missing before version 254, and does not shrink again after a run that
//! went well. So the unit restarts the node at once, and the node waits. It counts its starts in the service's
//! `RuntimeDirectory=`. A start counts as failed until the node has run for some time or was stopped, so crashes count.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// Name of the file with the number of consecutive failed starts.
const COUNT_FILE: &str = "failed-starts";
/// Wait after the first failure. It doubles with each further one.
const WAIT_MIN: Duration = Duration::from_millis(250);
/// Longest wait, and so the longest delay after the cause of the failures has gone.
const WAIT_MAX: Duration = Duration::from_secs(15);
/// Wait when the starts cannot be counted.
const WAIT_UNCOUNTED: Duration = Duration::from_secs(2);
/// Time for which a node must be ready before its start counts as successful.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// Count of the failed starts of this process's service. Does nothing outside of a service.
#[derive(Debug, Clone)]
pub(super) struct StartBackoff {
    file: Option<PathBuf>,
}

impl StartBackoff {
    /// Finds the count in the environment that systemd has set.
    pub(super) fn of_this_service() -> Self {
        // Child processes of any service inherit systemd's variables. So the variables count only in the service's main
        // process.
        let is_main = std::env::var("SYSTEMD_EXEC_PID")
            .is_ok_and(|pid| pid.parse() == Ok(std::process::id()));
        if is_main
            && let Some(folders) = std::env::var_os("RUNTIME_DIRECTORY")
            && !folders.is_empty()
            && let Some(folder) = std::env::split_paths(&folders).next()
        {
            return Self {
                file: Some(folder.join(COUNT_FILE)),
            };
        }
        Self { file: None }
    }

    /// Counts this start as failed, and waits as long as the earlier failures demand.
    pub(super) async fn wait(&self) {
        let Some(file) = &self.file else { return };
        let failures: u32 = fs::read_to_string(file)
            .ok()
            .and_then(|count| count.parse().ok())
            .unwrap_or(0);

        if let Err(error) = fs::write(file, failures.saturating_add(1).to_string()) {
            tracing::warn!(%error, file = %file.display(), "failed to count this start");
            tokio::time::sleep(WAIT_UNCOUNTED).await;
        } else if failures > 0 {
            let wait = WAIT_MIN
                .saturating_mul(2_u32.saturating_pow(failures - 1))
                .min(WAIT_MAX);
            tracing::warn!(
                failures,
                "the last start failed; trying again in {}",
                humantime::format_duration(wait)
            );
            tokio::time::sleep(wait).await;
        }
    }

    /// Resets the count once the node, which is ready now, has run for some time.
    pub(super) async fn reset_when_stable(self) {
        tokio::time::sleep(STABLE_AFTER).await;
        self.reset();
    }

    /// Lets the next start begin at once.
    pub(super) fn reset(&self) {
        if let Some(file) = &self.file {
            // The file may be gone already. If it stays, the next start only waits.
            let _ = fs::remove_file(file);
        }
    }
}
