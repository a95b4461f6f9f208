//! Restrictions on hypervisor processes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Restrictions on a hypervisor process, as the kernel of its node reports them.
#[derive(Debug, Clone, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct ConfinementView {
    /// Privileges of the process; `null` if there is no process (the fake driver).
    pub privileges: Option<PrivilegesView>,
    /// Reason why the process does not have its own user; `null` if it does.
    pub shared_user: Option<String>,
    /// Memory limit in MiB, for the guest and the hypervisor together.
    pub memory_mib: Option<u64>,
    /// Limit of processors.
    pub processors: Option<u64>,
    /// Reason why memory and processors are not limited; `null` if they are.
    pub unlimited: Option<String>,
}

/// Privileges of a hypervisor process.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct PrivilegesView {
    /// User id.
    pub user: u32,
    /// Group id.
    pub group: u32,
    /// Ids of supplementary groups.
    pub groups: Vec<u32>,
    /// Capabilities, such as `net_bind_service`.
    pub capabilities: Vec<String>,
    /// True if the process can never gain more privileges.
    pub no_new_privileges: bool,
    /// True if a filter blocks system calls that the process does not need.
    pub system_call_filter: bool,
}
