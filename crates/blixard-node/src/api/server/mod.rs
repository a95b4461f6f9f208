//! Server side of the control API: it authorizes callers, serves reads and turns other requests into commands.
//!
//! The modules form the layers below. A module uses only its own layer and later ones. This file defines no items,
//! because every module could use them. The tidy rule `cycles` checks that, and that there are no import cycles.

// Routers, and the tables of requests.
pub(super) mod from_routes;
mod peer;
pub(super) mod route;
pub(crate) mod router;
mod routes;

// Handlers, one module for each topic.
mod audit;
mod backups;
mod cache;
mod catalogs;
mod changes;
mod clients;
mod cluster;
mod compare;
mod console;
mod definitions;
mod doctor;
mod documents;
mod events;
mod guests;
mod images;
mod leadership;
mod logins;
mod logs;
mod monitoring;
mod moves;
mod network;
mod notifications;
mod operations;
mod peers;
mod points;
mod queue;
mod rate_limits;
mod reach;
mod recovery;
mod relays;
mod replicas;
mod restore_imports;
mod restores;
mod shares;
pub(crate) mod tokens;
mod vms;
mod volumes;
mod what_if;

// Operations on the state that handlers share.
mod clocks;
mod forward;
mod jobs;
mod operation_view;
mod outage;
mod peer_client;
mod roles;
mod targets;
mod view;
mod vm_commands;
mod vm_lookup;

// The state, and its parts.
mod audit_queue;
mod departure;
mod import_progress;
mod liveness;
mod open_consoles;
mod state;
mod trash;
mod tunnels;
mod uploads;
mod vm_versions;

// Requests and responses. These modules do not use the state.
mod body;
mod decode;
mod extract;
mod faults;
mod handler;
mod openapi;
mod request;
mod response;

pub(crate) use departure::Departure;
pub(crate) use liveness::{Liveness, NodeContacts};
pub(crate) use state::{ApiServices, HostChecks, Server};
