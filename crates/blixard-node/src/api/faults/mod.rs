//! Refusals that the node itself makes, with one enum for each topic. The core has the refusals of commands.
//!
//! A variant holds values, and its conversion to a [`Fault`](blixard_api::Fault) gives the kind, the code, the message
//! and the next step. The kind decides the HTTP status and the exit code, so a released kind never changes. The code
//! names the mistake, and is the same for every kind of object.
//!
//! A field `reason` has the text of an error from another crate. Faults about the form of a request, which only a
//! program can cause, are made where the request is decoded. Internal errors are `anyhow` errors.

mod access;
mod backup;
mod cluster;
mod copies;
pub(super) mod definition;
mod device;
mod domain;
mod failover;
mod image;
mod member;
mod migration;
mod network;
mod notification;
mod operation;
mod policy;
mod pool;
mod project;
pub(super) mod sharing;
mod snapshot;
pub(super) mod team;
mod transfer;
mod trash;
mod vm;
mod volume;

pub(super) use access::AccessFault;
pub(super) use backup::BackupFault;
pub(super) use cluster::ClusterFault;
pub(super) use copies::CopiesFault;
pub(super) use definition::DefinitionFault;
pub(super) use device::DeviceFault;
pub(super) use domain::DomainFault;
pub(super) use failover::FailoverFault;
pub(super) use image::ImageFault;
pub(super) use member::MemberFault;
pub(super) use migration::MigrationFault;
pub(super) use network::NetworkFault;
pub(super) use notification::NotificationFault;
pub(super) use operation::OperationFault;
pub(super) use policy::PolicyFault;
pub(super) use pool::PoolFault;
pub(super) use project::ProjectFault;
pub(super) use sharing::SharingFault;
pub(super) use snapshot::SnapshotFault;
pub(super) use team::TeamFault;
pub(super) use transfer::TransferFault;
pub(super) use trash::TrashFault;
pub(super) use vm::VmFault;
pub(super) use volume::VolumeFault;

#[cfg(test)]
mod tests;
