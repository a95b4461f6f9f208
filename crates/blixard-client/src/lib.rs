//! What a client of Blixard does beyond single requests: it waits for VMs, follows operations, plans and applies
//! files, and [imports](import) images. The command line and the provider for OpenTofu are built on this library.
//!
//! [`blixard_api::Client`] sends single requests, and [`ClusterClient`] adds the work that takes time. This program
//! creates a VM, and waits until the VM runs:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use blixard_api::{Client, PutDefinition, Target, user::UserState};
//! use blixard_client::ClusterClient;
//! use blixard_core::VmDefinition;
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     let user = UserState::locate()?;
//!     let target: Target = "127.0.0.1:7001".parse()?;
//!     let (nodes, _) = target.resolve(&user.known_peers()).await?;
//!     let client = Client::open(user.client_key()?, nodes).await?;
//!
//!     let request = PutDefinition::new(VmDefinition::new("web".parse()?, "debian".parse()?));
//!     let defined = client.put_definition(&request.definition.name, &request).await?;
//!     let accepted = defined.vm.expect("only a dry run has no VM");
//!
//!     let cluster = ClusterClient::new(client);
//!     let vm = cluster.wait_for_vm(&accepted, Duration::from_secs(300)).await?;
//!     println!("VM {} is {}", vm.name, vm.phase);
//!     Ok(())
//! }
//! ```
//!
//! The library prints nothing, reads no flags, installs no signal handler and keeps no state for the whole process.
//! [`Progress`] reaches the caller through a callback. To stop waiting, drop the future: requests that the cluster has
//! accepted continue.

mod apply;
mod attachment;
mod cluster;
mod compose;
mod error;
mod host_entries;
mod hosts;
pub mod import;
#[doc(hidden)]
pub mod internal;
mod local_file;
mod network;
mod operation;
mod protections;
mod retry;
mod text;
mod wait;

pub use apply::{ClusterFile, Plan, PlanOptions};
pub use cluster::{ClusterClient, Progress};
pub use error::Error;
