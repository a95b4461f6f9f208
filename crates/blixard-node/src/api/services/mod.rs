//! Work that several handlers share: views of the state, single sign-on, and requests to other members.

pub(super) mod clocks;
mod copies;
pub(super) mod forward;
pub(super) mod jobs;
pub(super) mod operation_view;
pub(super) mod outage;
pub(super) mod peer_client;
mod relay;
mod retention;
pub(super) mod sign_in;
pub(super) mod targets;
mod updates;
pub(super) mod view;
pub(super) mod vm_commands;
pub(super) mod vm_lookup;
