//! The wall clock. All timestamps of requests and reports come from this module.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blixard_core::UnixMs;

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
