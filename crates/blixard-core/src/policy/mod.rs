//! Defines and deletes policies, which give settings to all VMs with certain labels.
//!
//! The records are in `vm/policies.rs`, because the settings of each VM depend on them.
//!
//! Uses `access`, `backup`, `cluster`, `point`, `project`, `vm`.

mod change;

pub(crate) use change::{change_policy, check_policy_and_target};
