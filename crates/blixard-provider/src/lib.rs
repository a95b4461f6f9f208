//! The protocol between OpenTofu or Terraform and a provider: version 6 of their plugin protocol.
//!
//! OpenTofu starts the provider, reads one line from it, and then sends gRPC requests to a Unix socket. This crate
//! answers the requests that need only the schemas, and hands every other request to its caller as a [`Call`]. It has
//! no code for any particular resource.
//!
//! This crate is a part of the program `blixard`. Its items may change in any release.

mod calls;
mod messages;
mod schema;
mod server;
mod value;

pub use calls::{Call, Reply, decode_request};
pub use schema::{Attribute, Mode, Schemas, Shape};
pub use server::{is_started_as_plugin, serve};
pub use value::Value;
