//! Tests of the real binary: its output and exit codes.

#![allow(clippy::unwrap_used)]

mod apply;
mod archives;
mod compose;
mod console;
mod contexts;
mod dashboard;
mod dashboard_containers;
mod dashboard_domains;
mod dashboard_forms;
mod dashboard_help;
mod dashboard_outage;
mod dashboard_traps;
mod dashboard_trash;
mod definitions;
mod disk_formats;
mod documents;
mod domains;
mod downloads;
mod first_boot;
mod first_steps;
mod flags;
mod foreign_files;
mod grammar;
mod hosts;
mod images;
mod journal;
mod library;
mod named_cluster;
mod node_dashboard;
mod node_downloads;
mod node_pulls;
mod nodes;
mod output;
mod pasted;
mod policies;
mod pools;
#[path = "../program/mod.rs"]
#[allow(dead_code, reason = "each test program uses its own part of it")]
mod program;
mod project_images;
mod protections;
mod provider;
mod provision;
mod proxy;
mod reach;
mod registries;
mod scripted;
mod security;
mod settings;
mod shares;
mod shell;
mod teams;
mod test_node;
mod top;
mod vm_imports;
mod vms;
mod web_server;
