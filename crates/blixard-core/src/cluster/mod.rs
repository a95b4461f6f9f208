//! The cluster itself: its nodes, its voters, its clients, and its records of what has happened.

pub(crate) mod abilities;
pub(crate) mod access;
pub(crate) mod architecture;
pub(crate) mod audit;
pub(crate) mod consensus_error;
pub(crate) mod device;
pub(crate) mod document;
pub(crate) mod handover;
pub(crate) mod history;
pub(crate) mod hosts;
pub(crate) mod labels;
pub(crate) mod level;
pub(crate) mod log;
pub(crate) mod login;
pub(crate) mod membership;
pub(crate) mod naming;
pub(crate) mod node;
pub(crate) mod notes;
pub(crate) mod notification;
pub(crate) mod recovery;
pub(crate) mod secrets;
pub(crate) mod zones;
