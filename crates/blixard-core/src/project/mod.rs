//! Projects: their quotas, and the shared resources that their VMs may use.
//!
//! The state keeps the projects in the record of `team`.
//!
//! Uses `access`, `cluster`, `device`, `image`, `network`, `point`, `pool`, `vm`.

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
