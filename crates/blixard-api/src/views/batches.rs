//! A request that creates, changes, starts, stops or deletes many VMs.

use blixard_core::{Revision, VmId, VmName, limits};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{DefinedView, DefinitionView, PutDefinition, StopVm, VmView};
use crate::Fault;

/// Steps that are carried out in their order. Each has the effect and the entry in the audit trail of its own request.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VmBatch {
    /// The steps, each for another VM.
    #[schemars(length(max = VmBatch::STEPS_MAX))]
    pub steps: Vec<VmStep>,
    /// True to leave out the steps after the first that fails. They then have no result.
    #[serde(default)]
    pub stop_at_failure: bool,
}

impl VmBatch {
    /// Most steps in one request.
    pub const STEPS_MAX: usize = 1000;

    /// Creates a batch whose steps do not depend on each other.
    pub fn new(steps: Vec<VmStep>) -> Self {
        Self {
            steps,
            stop_at_failure: false,
        }
    }
}

/// Step of a [`VmBatch`].
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
pub enum VmStep {
    /// Creates the VM that the definition names, or replaces its definition.
    Put(Box<PutDefinition>),
    /// Starts a VM.
    #[non_exhaustive]
    Start {
        /// The VM.
        name: VmName,
    },
    /// Stops a VM.
    #[non_exhaustive]
    Stop {
        /// The VM.
        name: VmName,
        /// Time in milliseconds for the guest to shut down before it is forced. Without a value, 30 s.
        #[schemars(range(max = limits::STOP_TIMEOUT_MS_MAX))]
        timeout_ms: Option<u64>,
    },
    /// Deletes a VM.
    #[non_exhaustive]
    Delete {
        /// The VM.
        name: VmName,
        /// Id that the VM must have.
        id: Option<VmId>,
        /// Revision that the VM must have.
        revision: Option<Revision>,
    },
}

impl VmStep {
    /// Creates a step that starts a VM.
    pub fn start(name: VmName) -> Self {
        Self::Start { name }
    }

    /// Creates a step that stops a VM.
    pub fn stop(name: VmName, request: &StopVm) -> Self {
        Self::Stop {
            name,
            timeout_ms: request.timeout_ms,
        }
    }

    /// Creates a step that deletes the VM with this name.
    pub fn delete(name: VmName) -> Self {
        Self::Delete {
            name,
            id: None,
            revision: None,
        }
    }

    /// Creates a step that deletes a VM while it is as it was read.
    pub fn delete_expecting(read: &DefinitionView) -> Self {
        Self::Delete {
            name: read.definition.name.clone(),
            id: Some(read.id),
            revision: Some(read.revision),
        }
    }

    /// Gives the name of its VM a project, unless it has one.
    pub fn qualify(&mut self, project: &blixard_core::ProjectName) {
        let name = match self {
            Self::Put(request) => &mut request.definition.name,
            Self::Start { name } | Self::Stop { name, .. } | Self::Delete { name, .. } => name,
        };
        *name = name.in_project(project);
    }

    /// Returns the VM that the step concerns.
    pub fn name(&self) -> &VmName {
        match self {
            Self::Put(request) => &request.definition.name,
            Self::Start { name } | Self::Stop { name, .. } | Self::Delete { name, .. } => name,
        }
    }
}

/// Result of a [`VmStep`]. After a deletion, it has no field.
#[derive(Debug, Clone, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VmStepView {
    /// Reason why the step has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<Fault>,
    /// Result of `put`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub defined: Option<DefinedView>,
    /// The VM after `start` or `stop`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<VmView>,
}
