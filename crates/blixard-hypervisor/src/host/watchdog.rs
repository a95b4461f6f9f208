//! The hardware watchdog, which resets a host that stops feeding it, and the state of the service manager.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use nix::fcntl::OFlag;

use crate::process::run_tool;

/// Timeout that a watchdog is asked for, in seconds. It outlasts a restart of the node.
const TIMEOUT_S: u16 = 10;
/// Time limit for the answer of the service manager.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(2);

#[allow(unsafe_code, unreachable_pub)]
mod requests {
    nix::ioctl_readwrite!(set_timeout, b'W', 6, std::ffi::c_int);
    nix::ioctl_read!(get_timeout, b'W', 7, std::ffi::c_int);
}

/// A watchdog that runs. It resets the host unless it is fed or [stopped](Self::stop).
#[derive(Debug)]
pub struct Watchdog {
    device: File,
    timeout: Duration,
}

impl Watchdog {
    /// Starts the watchdog behind a device. A named pipe counts as one, for a program that relays it.
    pub fn start(path: &Path) -> io::Result<Self> {
        let kind = std::fs::metadata(path)?.file_type();
        if !kind.is_char_device() && !kind.is_fifo() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "it is not a device",
            ));
        }
        let device = OpenOptions::new()
            .write(true)
            .custom_flags(OFlag::O_NONBLOCK.bits())
            .open(path)?;
        let mut watchdog = Self {
            device,
            timeout: Duration::from_secs(TIMEOUT_S.into()),
        };
        if kind.is_char_device() {
            match watchdog.set_timeout() {
                Ok(timeout) => watchdog.timeout = timeout,
                Err(error) => {
                    return watchdog
                        .stop()
                        .and(Err(io::Error::other(format!("it has no timeout: {error}"))));
                }
            }
        }
        Ok(watchdog)
    }

    /// Returns the timeout that the device has chosen. Some have a fixed one.
    #[allow(unsafe_code)]
    fn set_timeout(&self) -> nix::Result<Duration> {
        let fd = self.device.as_raw_fd();
        let mut seconds = TIMEOUT_S.into();
        // SAFETY: both requests read and write one `int`, which lives until they have returned.
        unsafe {
            requests::set_timeout(fd, &raw mut seconds)
                .or_else(|_| requests::get_timeout(fd, &raw mut seconds))
        }?;
        Ok(Duration::from_secs(seconds.unsigned_abs().into()))
    }

    /// Returns the time from the last feed to the reset.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Postpones the reset.
    pub fn feed(&self) -> io::Result<()> {
        (&self.device).write_all(b".")
    }

    /// Stops the watchdog, unless its driver has the option `nowayout`.
    pub fn stop(self) -> io::Result<()> {
        (&self.device).write_all(b"V")
    }
}

/// Returns true if systemd says that it shuts the host down.
pub fn is_shutting_down() -> bool {
    let command = ["systemctl", "is-system-running"].map(OsString::from);
    run_tool(&command, &[], SYSTEMCTL_TIMEOUT)
        .is_ok_and(|output| output.stdout.trim_ascii() == b"stopping")
}
