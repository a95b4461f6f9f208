//! Projects: their quotas, and the shared resources that their VMs may use.
//!
//! The state keeps the projects in the record of `team`.

mod change;
mod confinement;
mod quota;
mod record;

pub use record::{PortRange, Project, ProjectImage, ProjectUse};
