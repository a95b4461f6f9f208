//! A Blixard node: the agent, the control API, and the code that connects all parts.
//!
//! [`Node`] is a running node, [`config`] has its settings, and [`api`] defines the protocol with clients.
//! [`transport`] and [`user`] contain what clients need: keys, tickets and registry files. [`shares`] fetches files
//! that users share. ARCHITECTURE.md lists the modules and their allowed dependencies.

pub mod api;
mod availability;
mod catalogs;
pub mod config;
mod dashboard;
#[doc(hidden)]
pub mod decoders;
pub mod doctor;
mod http;
mod listener;
mod node;
pub mod shares;

pub use api::join::JoinRefusal;
pub use blixard_api::{Role, user};
#[doc(hidden)]
pub use blixard_outbound::{self as outbound, HttpRecipient, WebhookFormat};
pub use blixard_runtime::clock::system_time;
pub use blixard_runtime::damage::Damage;
pub use blixard_runtime::secret::without_tickets;
pub use blixard_runtime::text::decode_text;
pub use blixard_runtime::trace;
pub use blixard_telemetry::logs::StoredLog;
pub use blixard_transport as transport;
pub use node::{
    Asked, Ended, Finding, JoinPlan, Node, StartError, choose_node_id, examine_host, explain_join,
    restore_limits,
};
