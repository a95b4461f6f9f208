//! Tests of the core's decisions: examples, properties and a simulation.
//!
//! They form one program, because each further one would take as long to compile as all of its tests take to run.
#![allow(clippy::unwrap_used)]
#![allow(
    deprecated,
    reason = "the commands of earlier releases are tested, too"
)]

mod apply;
mod apply_properties;
mod attachments;
mod audit;
mod availability;
mod backups;
mod boot;
mod cache;
mod chunks;
mod containers;
mod copies;
mod definitions;
mod devices;
mod disks;
mod documents;
mod domains;
mod evictions;
mod generator;
mod golden;
mod handover;
mod history;
mod hosts;
mod labels;
mod level;
mod logins;
mod lossless;
mod lost_copies;
mod membership;
mod moves;
mod network;
mod notifications;
mod operations;
mod phase;
mod points;
mod policies;
mod pools;
mod prefetch;
mod reconcile;
mod recovery;
mod refusals;
mod released;
mod resuming;
mod retention;
mod rng;
mod scheduler;
mod simulation;
mod storage;
mod target_limits;
mod teams;
mod trash;
mod vm_changes;
mod vm_imports;
