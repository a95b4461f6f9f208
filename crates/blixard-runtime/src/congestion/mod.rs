//! The window with which bulk data keeps the queue of a link short. Traffic between nodes and uploads to S3 share it.

mod base;
mod drains;
mod queue_limit;

pub use drains::Drains;
pub use queue_limit::{FIRST_WINDOW_BYTES, QueueLimit};
