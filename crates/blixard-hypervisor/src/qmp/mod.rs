//! Typed client of QEMU's machine protocol (QMP), which QEMU's monitors and the agent in a guest speak.
//!
//! ```text
//! guard ───> Monitor (never blocks; events) ──┐                 commands.rs, agent.rs, block.rs: commands and answers
//!                                             ├──> Client       message.rs: their encoding, and the events
//! driver ──> Session (blocks; time limit) ────┘
//! ```
//!
//! The other side may be under the control of a guest, so all input has a size limit. To use another command, add it to
//! the table in `commands.rs` or `agent.rs`.

pub(crate) mod agent;
pub(crate) mod block;
mod client;
pub(crate) mod commands;
pub(crate) mod drives;
mod message;
pub(crate) mod migration;
mod monitor;
mod pause;
mod session;
mod settle;

pub(crate) use message::{AGENT_MARK, Request, ShutdownCause, answer_in};
pub(crate) use monitor::{Event, Monitor, decode};
pub(crate) use pause::PauseMonitor;
pub(crate) use session::Session;
pub(crate) use settle::Settling;
