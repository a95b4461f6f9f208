//! Sets the clock of a guest that continues after a pause, a move or a suspension. The clock has stood still meanwhile.

use std::io;
use std::sync::mpsc::{self, SyncSender};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::folder::Folder;
use crate::qmp::Session;
use crate::qmp::agent::{GuestExec, GuestGetTime, GuestSetTime};
use crate::sessions;

/// Largest lag that is left to the guest's own time service. Setting the clock through the agent would not be more
/// exact.
const LAG_MAX: Duration = Duration::from_millis(100);
/// Largest lag that is tolerated before the fallback to `date`, which sets only whole seconds.
const COARSE_LAG_MAX: Duration = Duration::from_secs(2);
/// Waits before the attempts. An agent refuses while file systems are frozen, and is slow in a guest that has just woken up.
const WAITS_MS: [u64; 5] = [50, 500, 2_000, 8_000, 30_000];

/// Handle of the thread that talks to the agent. The guard's main loop must not wait for a guest.
#[derive(Default)]
pub(super) struct Clock {
    requests: Option<SyncSender<()>>,
}

impl Clock {
    /// Asks the thread to check the guest's clock soon. The first call starts the thread.
    pub(super) fn resumed(&mut self, folder: &Folder) {
        if self.requests.is_none() {
            let (requests, received) = mpsc::sync_channel(1);
            let folder = folder.clone();
            let serve = move || received.into_iter().for_each(|()| correct(&folder));
            // Without a thread, the next resume tries again.
            let thread = std::thread::Builder::new()
                .name("clock".into())
                .spawn(serve);
            self.requests = thread.ok().map(|_| requests);
        }
        if let Some(requests) = &self.requests {
            // A full queue has a request already.
            let _ = requests.try_send(());
        }
    }
}

fn correct(folder: &Folder) {
    for wait_ms in WAITS_MS {
        std::thread::sleep(Duration::from_millis(wait_ms));
        let is_done = match sessions::agent(folder) {
            Ok(Some(mut agent)) => advance(&mut agent).is_ok(),
            Ok(None) => true,
            Err(_) => false,
        };
        if is_done {
            return;
        }
    }
}

fn now() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

/// Returns the time by which the guest is at least behind.
fn lag(agent: &mut Session) -> io::Result<Duration> {
    let asked_at = now();
    let guest = Duration::from_nanos(agent.execute(&GuestGetTime {})?);
    Ok(asked_at.saturating_sub(guest))
}

/// Sets a clock that is behind. A clock that is ahead stays as it is.
fn advance(agent: &mut Session) -> io::Result<()> {
    if lag(agent)? <= LAG_MAX {
        return Ok(());
    }
    let time = u64::try_from(now().as_nanos()).map_err(io::Error::other)?;
    // The result does not tell whether the time was set, so the lag is measured again. In a guest without `hwclock`,
    // newer agents fail after they have set the time, and older agents fail before that.
    let _ = agent.execute(&GuestSetTime { time });
    if lag(agent)? > COARSE_LAG_MAX {
        let arg = vec!["-s".to_owned(), format!("@{}", now().as_secs())];
        agent.execute(&GuestExec {
            path: "/bin/date",
            arg,
        })?;
    }
    Ok(())
}
