//! Installs and upgrades Blixard on hosts, over ssh: `host init`, `host add` and `cluster upgrade --apply`.
//!
//! The command does this work itself, because only its user can log in to the hosts. A node never runs code on another
//! host. Each command first inspects all its hosts, and changes nothing if one of them is unfit. A repeated command
//! skips what is done.

mod addresses;
mod destination;
mod destinations;
mod join;
mod machine;
mod software;
mod ssh;

pub(crate) use destination::{Destination, SshFlags};
pub(crate) use destinations::Destinations;
pub(crate) use join::{Addition, Creation};
pub(crate) use machine::Machine;
pub(crate) use software::{ReleaseFlag, Software};
