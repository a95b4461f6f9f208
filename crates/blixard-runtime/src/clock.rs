//! The wall clock, from which all timestamps of requests and reports come, and the time since the boot of the host.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use blixard_core::stamp::Uptime;
use blixard_core::{BootId, UnixMs};

/// Returns the current time, or 0 if the host's clock is before 1970.
pub fn now() -> UnixMs {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    UnixMs(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Converts a time to one that RFC 3339 can show, which ends with the year 9999.
pub fn system_time(time: UnixMs) -> SystemTime {
    const LAST_MS: u64 = 253_402_300_799_000;
    UNIX_EPOCH + Duration::from_millis(time.0.min(LAST_MS))
}

/// Returns the time since the boot of the host, which includes its sleep. No change of the wall clock affects it.
///
/// If the kernel does not tell, each process counts as a boot of its own.
#[doc(hidden)]
pub fn uptime() -> Uptime {
    static BOOT: LazyLock<Option<BootId>> = LazyLock::new(|| {
        let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        text.trim().replace('-', "").parse().ok()
    });
    static PROCESS: LazyLock<(BootId, Instant)> = LazyLock::new(|| {
        let random = u128::from(RandomState::new().hash_one(()));
        (BootId(random.to_be_bytes()), Instant::now())
    });

    if let (Some(boot), Some(ms)) = (*BOOT, kernel_uptime_ms()) {
        return Uptime { boot, ms };
    }
    let (boot, started) = *PROCESS;
    let ms = started.elapsed().as_millis() as u64;
    Uptime { boot, ms }
}

fn kernel_uptime_ms() -> Option<u64> {
    let text = fs::read_to_string("/proc/uptime").ok()?;
    let (seconds, hundredths) = text.split(' ').next()?.split_once('.')?;
    Some(seconds.parse::<u64>().ok()? * 1000 + hundredths.parse::<u64>().ok()? * 10)
}
