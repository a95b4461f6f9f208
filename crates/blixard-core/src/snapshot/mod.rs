//! The schedule of snapshots: when a snapshot is due, and which snapshots have expired.
//!
//! The records are in `point`. `job` has the commands that make, delete and restore a snapshot.
//!
//! Uses `attachment`, `backup`, `copies`, `disk`, `job`, `point`, `replica`, `vm`.

mod schedule;
