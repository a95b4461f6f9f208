//! Clusters of the real binary on this host. Nodes are killed with SIGKILL, guests run under QEMU, and the tests check
//! afterwards that all acknowledged changes are there.
//!
//! The tests print what they measured (`cargo test -p blixard --test e2e -- --nocapture`). `BLIXARD_E2E_ROUNDS` sets
//! the number of rounds of a series, `BLIXARD_E2E_SEED` replaces its fixed seed, and `BLIXARD_E2E_SECONDS` sets the
//! duration of writes between distant hosts.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test fails by panicking, and prints its measurements"
)]

mod access;
mod apply;
mod attachments;
mod backups;
mod boot;
mod catalogs;
mod clocks;
mod cluster;
mod compose;
mod container_habits;
mod container_settings;
mod container_updates;
mod containers;
mod crash;
mod damage;
mod dashboard;
mod disk_model;
mod disks;
mod dns;
mod doctor;
mod documents;
mod failover;
mod firmware;
mod forwarding;
mod full_disk;
mod guest_network;
mod guests;
mod hardware;
mod hosts;
mod http_client;
mod http_server;
mod latency;
mod lazy;
mod lifecycle;
mod local_discovery;
mod logins;
mod logs;
mod lost_copies;
mod mail_server;
mod mobility;
mod moves;
mod nat;
mod network_settings;
mod node_pulls;
mod notifications;
mod observability;
mod observer;
mod open_clients;
mod openmetrics;
mod outage;
mod outside_services;
mod partition;
mod points;
mod pools;
mod port_mapping;
#[path = "../program/mod.rs"]
#[allow(dead_code, reason = "each test program uses its own part of it")]
mod program;
mod protection;
mod random;
mod reconnect;
mod recover;
mod relays;
mod released_disks;
mod replicas;
mod restart;
mod screen;
mod service;
mod swarm;
mod tracing;
mod transfer;
mod tunnels;
mod upgrade;
mod witness;
mod writer;
