//! The kernel's counters of the bytes that network devices have carried.

use std::collections::BTreeMap;
use std::iter::Sum;

/// Columns of a line of `/proc/PID/net/dev`, after the name of the device.
const RECEIVED_BYTES_COLUMN: usize = 0;
const SENT_BYTES_COLUMN: usize = 8;

/// Bytes that a device, a host or a guest has sent and received.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Bytes sent.
    pub sent_bytes: u64,
    /// Bytes received.
    pub received_bytes: u64,
}

impl<'a> Sum<&'a Self> for Traffic {
    fn sum<I: Iterator<Item = &'a Self>>(devices: I) -> Self {
        let mut total = Self::default();
        for device in devices {
            total.sent_bytes = total.sent_bytes.saturating_add(device.sent_bytes);
            total.received_bytes = total.received_bytes.saturating_add(device.received_bytes);
        }
        total
    }
}

/// Returns the traffic of each device in the network namespace of a process, by the name of the device. A process that
/// has ended has no devices.
pub fn of_devices(process: u32) -> BTreeMap<String, Traffic> {
    let table = std::fs::read_to_string(format!("/proc/{process}/net/dev")).unwrap_or_default();
    table.lines().filter_map(parse_device).collect()
}

/// Reads one line of the table. The two lines of its head have no colon.
fn parse_device(line: &str) -> Option<(String, Traffic)> {
    let (name, columns) = line.split_once(':')?;
    let columns: Vec<&str> = columns.split_whitespace().collect();
    let traffic = Traffic {
        sent_bytes: columns.get(SENT_BYTES_COLUMN)?.parse().ok()?,
        received_bytes: columns.get(RECEIVED_BYTES_COLUMN)?.parse().ok()?,
    };
    Some((name.trim().to_owned(), traffic))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_gives_the_bytes_of_both_directions() {
        let traffic = Traffic {
            sent_bytes: 900,
            received_bytes: 100,
        };
        assert_eq!(
            parse_device("  eth0: 100 2 3 4 5 6 7 8 900 10 11 12 13 14 15 16"),
            Some(("eth0".to_owned(), traffic))
        );
        assert_eq!(parse_device(" face |bytes    packets errs"), None);
    }
}
