//! Streams: the writes of a VM with an RPO of zero, as its guard numbers them for one replica.
//!
//! The *position* of an entry is its number in the stream, counted from 1. `failover/lossless.rs` has the record that
//! the VM is in sync, and `steps/sync.rs` the order in which a node changes that record and instructs the guard. These
//! items are no interface for other programs.
//!
//! ```text
//! message.rs     the entries of a stream, and the orders to a guard
//! write_log.rs   the decisions of a guard: which request of QEMU waits
//! ```
//!
//! Uses no other topic.

mod message;
mod write_log;

pub use message::{
    Entry, EntryKind, HEADER_BYTES, InvalidMessage, MARKER_BYTES_MAX, ORDER_BYTES, Order,
    WRITE_BYTES_MAX,
};
pub use write_log::{Connection, DiskChange, IoResult, Log, WriteLogStatus};
