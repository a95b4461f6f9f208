//! Streams: all writes of a VM with an RPO of zero, on their way to one replica. `failover/lossless.rs` of the core has
//! the record that the VM is in sync, and `guard/write_log/` of the hypervisor holds the guest's flushes.
//!
//! ```text
//! follow.rs     on the replica's node: asks for a stream, for its first point, and for checkpoints
//! store.rs      there: writes the stream to segments, confirms it, and applies the segments
//! send.rs       on the VM's node: passes entries and confirmations on, and proposes `EnterSync`
//! streams.rs    there: proposes `LeaveSync` when a stream has ended, and only then lets the guard release it
//! messages.rs   the messages between both nodes
//! ```
//!
//! A replica gets in sync in this order:
//!
//! 1. The stream begins. The replica keeps its entries, which do not count yet.
//! 2. The replica fetches a usual point. That point and all entries up to a later moment are that later moment.
//! 3. It asks for a checkpoint, which is such a moment. From then on, the entries count.
//! 4. The guard holds flushes. When the replica has confirmed all earlier entries, the VM's node proposes `EnterSync`.
//!
//! A stream is never resumed. After any interruption the replica catches up by points, from its last checkpoint.

mod follow;
mod messages;
mod send;
mod store;
mod streams;

pub(crate) use follow::follow;
pub(crate) use send::send_stream;
pub(crate) use streams::Streams;
