//! Table of all requests of the control API, with a file for each topic.
//!
//! Each row has the least role that may make the request. Only this table decides that role for requests, as
//! [`Change::least_role`](blixard_core::Change::least_role) does for the changes that they write.
//!
//! A route cannot be added without a role. A viewer sees the state and the history of the cluster. An operator also
//! changes vms and images, and accesses their content. An admin also changes the cluster itself, its nodes and its
//! clients.
//!
//! A key that has its role only in a project is refused, unless the row is `scoped`.
//!
//! A route with `about` concerns one node. That node calls the handler, and the others forward the request to it.

mod access;
mod attachment;
mod backup;
mod cluster;
mod definition;
mod device;
mod domain;
mod failover;
mod history;
mod image;
mod migration;
mod monitoring;
mod network;
mod notification;
mod operation;
mod policy;
mod pool;
mod project;
mod sharing;
mod snapshot;
mod team;
mod transfer;
mod trash;
mod vm;
mod volume;

use super::route::Route;

pub(crate) fn table() -> Vec<Route> {
    let topics = [
        cluster::routes(),
        access::routes(),
        monitoring::routes(),
        history::routes(),
        project::routes(),
        team::routes(),
        notification::routes(),
        image::routes(),
        transfer::routes(),
        sharing::routes(),
        definition::routes(),
        vm::routes(),
        snapshot::routes(),
        attachment::routes(),
        backup::routes(),
        operation::routes(),
        trash::routes(),
        failover::routes(),
        policy::routes(),
        pool::routes(),
        device::routes(),
        volume::routes(),
        migration::routes(),
        network::routes(),
        domain::routes(),
    ];
    topics.into_iter().flatten().collect()
}
