//! The control API of Blixard: requests, responses, errors and the client.
//!
//! The API is HTTP with JSON over the `blixard/api/1` protocol, whose streams run over QUIC. A node serves clients
//! whose key the cluster knows. This crate contains no code of a node. A program that only talks to a cluster needs
//! just this crate.
//!
//! ```no_run
//! # async fn list() -> anyhow::Result<()> {
//! use blixard_api::{Client, Target, user::UserState};
//!
//! let user = UserState::locate()?;
//! let (nodes, _) = "127.0.0.1:7001".parse::<Target>()?.resolve(&user.known_peers()).await?;
//! let client = Client::open(user.client_key()?, nodes).await?;
//! let vms = client.vms(false).await?;
//! # Ok(())
//! # }
//! ```

pub mod bootstrap;
mod client;
pub mod console;
mod fault;
mod file_offer;
pub mod first_boot;
pub mod headers;
mod proxy;
pub mod ssh;
mod target;
pub mod user;
mod views;

pub use blixard_core::{ErrorCode, Role};
pub use blixard_transport::PathKind;
pub use client::{Client, ClientError, Console, LocalApi, LogStart, Tunnel, VmLog};
pub use fault::{Fault, FaultKind, FaultParts, next_step_for};
pub use file_offer::{FileOffer, FileProgress};
pub use proxy::Proxy;
pub use target::Target;
pub use views::*;

// Names of releases up to 0.4.0.
#[doc(hidden)]
pub use {
    MigrationActivity as MoveActivity, MigrationPlan as MovePlan,
    MigrationProgress as MoveProgress, MigrationView as MoveView,
};
