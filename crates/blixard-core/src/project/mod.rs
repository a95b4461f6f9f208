//! Projects: their quotas, and the shared resources that their VMs may use.
//!
//! The state keeps the projects in the record of `team`.
//!
//! ```text
//! record.rs        the definition of a project
//! change.rs        defines and deletes projects, and records their images
//! quota.rs         sums up what a project uses, and enforces its limits
//! confinement.rs   keeps each VM within its project
//! refusal.rs       the refusals of this topic
//! ```
//!
//! Uses `access`, `cluster`, `device`, `domain`, `image`, `network`, `point`, `pool`, `vm`.

mod change;
mod confinement;
mod quota;
mod record;
mod refusal;

pub use record::{PortRange, Project, ProjectImage, ProjectUse};

pub(crate) use change::{add_project_image, define_project, delete_project, remove_project_image};
pub(crate) use confinement::{check_confinement, complete_in_project};
pub(crate) use quota::{check_policy_quota, check_vm_quota};
pub(crate) use refusal::ProjectRefusal;
