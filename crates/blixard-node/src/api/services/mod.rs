//! Work that several handlers share: views of the state, single sign-on, and requests to other members.

mod backup_retention;
pub(super) mod backup_target;
pub(super) mod clocks;
mod console_relay;
mod container_update;
mod copies;
pub(super) mod definition_command;
pub(super) mod domain_views;
pub(super) mod forward;
pub(super) mod job;
pub(super) mod operation_view;
pub(super) mod outage;
pub(super) mod peer_client;
pub(super) mod sign_in;
pub(super) mod view;
pub(super) mod vm_lookup;
