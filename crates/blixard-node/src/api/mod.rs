//! Server of the control API, and the admission of nodes.
//!
//! The server turns requests into commands and reads. It generates ids and reads the clock, because commands carry both
//! into the log. It makes no decisions about vms and images. The types and the client are those of [`blixard_api`].
//!
//! The folders are layers, in this order: `routing`, `handlers`, `services`, `state`, `messages`, `faults`. A module
//! uses only its own layer and later ones. The tidy rule `cycles` checks that there are no import cycles.

mod faults;
pub(crate) mod handlers;
pub(crate) mod join;
mod messages;
pub(crate) mod routing;
mod services;
pub(crate) mod state;

pub use blixard_api::*;
pub use routing::from_routes::{openapi, rules};
pub use routing::route::Rule;

pub use blixard_sharing::documents::{DocumentRight, DocumentTicket};
