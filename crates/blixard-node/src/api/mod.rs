//! Server of the control API, and the admission of nodes.
//!
//! The server turns requests into commands and reads. It generates ids and reads the clock, because commands carry both
//! into the log. It makes no decisions about vms and images. The types and the client are those of [`blixard_api`].

pub(crate) mod join;
mod peer_socket;
mod relay;
pub(crate) mod server;

pub use blixard_api::*;
pub use server::from_routes::{openapi, rules};
pub use server::route::Rule;

pub use crate::documents::{DocumentRight, DocumentTicket};
