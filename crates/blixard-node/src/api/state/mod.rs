//! The state of the server, and its parts.

pub(super) mod audit_queue;
pub(crate) mod copies;
pub(super) mod departure;
pub(crate) mod downloads;
pub(super) mod liveness;
pub(super) mod open_consoles;
mod peer_socket;
pub(super) mod server;
pub(super) mod tunnels;
pub(super) mod uploads;
pub(super) mod vm_versions;

pub(crate) use departure::Departure;
pub(crate) use liveness::{Liveness, NodeContacts};
pub(crate) use server::{ApiServices, HostChecks, Server};
