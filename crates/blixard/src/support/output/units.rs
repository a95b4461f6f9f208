//! Times and sizes as text, in a suitable unit.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blixard_core::UnixMs;

/// Formats a time span in its largest unit, as in `3m`.
pub(crate) fn span(ms: u64) -> String {
    const SECOND: u64 = 1000;
    const MINUTE: u64 = 60 * SECOND;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    match ms {
        0..SECOND => format!("{ms}ms"),
        SECOND..MINUTE => format!("{}s", ms / SECOND),
        MINUTE..HOUR => format!("{}m", ms / MINUTE),
        HOUR..DAY => format!("{}h", ms / HOUR),
        _ => format!("{}d", ms / DAY),
    }
}

/// Returns the current time, to compute ages.
pub(crate) fn now() -> UnixMs {
    unix_ms(SystemTime::now())
}

/// Converts a time. One before 1970 becomes 0.
pub(crate) fn unix_ms(time: SystemTime) -> UnixMs {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    UnixMs(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Formats the time since `then`. Returns `0s` for a time in the future, as the cluster's clock may be ahead of this
/// host's.
pub(crate) fn age(then: UnixMs) -> String {
    match now().since_ms(then) {
        0..1000 => "0s".to_owned(),
        ms => span(ms),
    }
}

/// Formats bytes in a suitable unit.
pub(crate) fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 3] = ["KiB", "MiB", "GiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut unit = 0;
    let mut divisor = 1024_u64;
    while unit + 1 < UNITS.len() && bytes / divisor >= 1024 {
        unit += 1;
        divisor *= 1024;
    }
    let tenths = u128::from(bytes) * 10 / u128::from(divisor);
    match tenths % 10 {
        0 => format!("{} {}", tenths / 10, UNITS[unit]),
        tenth => format!("{}.{tenth} {}", tenths / 10, UNITS[unit]),
    }
}

/// Formats MiB in a suitable unit.
pub(crate) fn mebibytes(mib: u64) -> String {
    bytes(mib.saturating_mul(1 << 20))
}
