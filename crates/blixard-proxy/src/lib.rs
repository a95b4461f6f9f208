//! The reverse proxy for the domains of VMs. It is a process of its own, so connections survive a restart of the node.
//!
//! The proxy has no privileges, files or network. The node passes it the listeners, the routes and the certificates, and
//! the router passes it each connection to a backend. The proxy knows nothing of the cluster.
//!
//! ```text
//!   node: supervisor ── control ──▶ process, sandbox
//!                                      │
//!   client ──▶ listeners ──▶ connection ──▶ forward ──▶ balance ──▶ backend ──▶ router ──▶ guest
//!                            (TLS, HTTP)    (a request)              (pool)
//! ```
//!
//! The items of this crate are for the node and the program `blixard`, and may change in any release.
#![doc(hidden)]

mod activity;
mod backend;
mod balance;
mod batch;
mod certificate;
mod clients;
mod connection;
mod control;
mod failure;
mod forward;
mod headers;
mod health;
mod hello;
mod limits;
mod listeners;
mod process;
mod proxy;
mod router;
mod routes;
mod sandbox;
mod setup;
mod statistics;
mod supervisor;
#[cfg(test)]
mod tests;
mod tunnel;
mod upload;

pub use certificate::{CertificateError, CheckedCertificate, check_certificate};
pub use process::run;
pub use setup::{BackendProtocol, Certificate, Domain, Setup};
pub use statistics::DomainStatistics;
pub use supervisor::{Status, Supervisor};
