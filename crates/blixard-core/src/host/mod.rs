//! The abilities of hosts, and the hardware that each guest has got from its host.
//!
//! A node probes its abilities, and reports them in its [`Hypervisor`]. Placements, replicas, failovers and migrations
//! all decide by `State::check_host`.
//!
//! ```text
//! record.rs          what each host can do, and what each guest has got
//! change.rs          applies the reports of nodes
//! check.rs           whether a VM can run on a host, and how well
//! live.rs            whether a running guest can continue on a host
//! shared.rs          the machine type and the CPU that all hosts can continue
//! architectures.rs   the architecture of a node, and the default for images
//! accelerators.rs    the names of accelerators, machine types and CPU features
//! ```
//!
//! Uses `cluster`, `disk`, `image`, `network`, `vm`.

mod accelerators;
mod architectures;
mod change;
mod check;
mod live;
mod record;
mod shared;

pub use live::RunHardware;
pub use record::{HostAbilities, HostFeature, Hypervisor, Lack, RunReport, Runs, WorkloadHealth};

pub(crate) use change::{forget_health, report_hypervisor, report_run};
pub(crate) use check::{Fallbacks, Unfit};
pub(crate) use live::likely_hardware;
