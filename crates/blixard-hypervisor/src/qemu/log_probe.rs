//! Tries whether a QEMU can log the writes of a guest, as an RPO of zero needs.
//!
//! The filter was written for tests of file systems, so no version number promises how it treats a flush.

use std::io;
use std::path::Path;

use serde_json::json;

use super::features::ask;
use super::write_log::{filter_above, logged_name};
use crate::qmp::commands::{AddLogFilter, AddNullNode, HumanMonitorCommand, QueryBlockstats};
use crate::qmp::migration::QueryVersion;
use crate::qmp::{Request, answer_in};

const DISK_NODE: &str = "disk";
const LOG_NODE: &str = "log";
/// First version that can insert the filter into a running guest.
const OLDEST_VERSION: (u32, u32) = (6, 2);
/// Length of a log with a write of one sector and a flush: the first sector, two headers, and the content.
const FLUSHED_LOG_BYTES: u64 = 4 * 512;

/// Returns the reason why a QEMU cannot log writes, or `None` if it can.
pub(super) fn find_lack(program: &Path) -> io::Result<Option<String>> {
    find_lack_of_filter(program, &filter_above(DISK_NODE, &json!(LOG_NODE)))
}

fn find_lack_of_filter(program: &Path, filter: &AddLogFilter) -> io::Result<Option<String>> {
    // A new node has nothing to flush, like one that has just been flushed. That is the state in which QEMU may skip the
    // flush of a write with FUA.
    let command_line = format!("qemu-io {} \"write -q -f 0 512\"", logged_name(DISK_NODE));
    let requests = [
        Request::named(&QueryVersion {}),
        Request::new(&null_node(DISK_NODE)),
        Request::new(&null_node(LOG_NODE)),
        Request::named(filter),
        Request::new(&HumanMonitorCommand { command_line }),
        Request::named(&QueryBlockstats { query_nodes: true }),
    ];

    ask(program, &[], &requests, |output| {
        let version = answer_in::<QueryVersion>(output)?;
        if !version.is_at_least(OLDEST_VERSION) {
            let (major, minor) = OLDEST_VERSION;
            let series = version.series();
            return Some(Some(format!(
                "its QEMU is {series}, and that needs {major}.{minor}"
            )));
        }
        // A QEMU that was killed lacks this last answer, and so proves nothing about its drivers.
        let nodes = answer_in::<QueryBlockstats>(output)?;
        if answer_in::<AddLogFilter>(output).is_none() {
            return Some(Some(
                "its QEMU was built without the block driver blklogwrites".to_owned(),
            ));
        }

        let log = nodes.iter().find(|node| node.node_name == LOG_NODE)?;
        if log.stats.wr_highest_offset != FLUSHED_LOG_BYTES {
            return Some(Some(
                "its QEMU logs no flush for a write with FUA".to_owned(),
            ));
        }
        Some(None)
    })
}

fn null_node(node_name: &'static str) -> AddNullNode {
    AddNullNode {
        driver: "null-co",
        node_name,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const QEMU: &str = "qemu-system-x86_64";

    #[test]
    fn the_filter_logs_the_flush_of_a_write_with_fua() {
        assert_eq!(find_lack(Path::new(QEMU)).unwrap(), None);
    }

    #[test]
    fn a_missing_driver_and_a_missing_flush_are_named() {
        let lack_with = |file| {
            let filter = AddLogFilter {
                file,
                ..filter_above(DISK_NODE, &json!(LOG_NODE))
            };
            find_lack_of_filter(Path::new(QEMU), &filter)
                .unwrap()
                .unwrap()
        };
        let missing = lack_with(json!({ "driver": "absent" }));
        assert!(missing.contains("without the block driver"), "{missing}");
        // The log then has the write, and nothing else.
        let unflushed = lack_with(json!(LOG_NODE));
        assert!(unflushed.contains("no flush"), "{unflushed}");
    }
}
