//! Finds the VMs that a request names or selects, in a state that is as current as the caller asked for.

use std::borrow::Cow;

use blixard_core::{Vm, VmName};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Deserialize;

use super::outage::Source;
use crate::api::faults::VmFault;
use crate::api::messages::access::Access;
use crate::api::messages::request::Freshness;
use crate::api::state::Server;
use blixard_api::{Fault, LabelFilter};

/// Selects how current a read of VMs has to be.
#[derive(Debug, Clone, Copy, schemars::JsonSchema, serde::Deserialize)]
pub(crate) struct VmFreshness {
    /// True to read from the queried node without asking the leader. The response may be out of date.
    #[serde(default)]
    stale: bool,
    /// True to read from the queried node only if it reaches no leader. The response then has the header
    /// `x-blixard-stale`.
    #[serde(default)]
    or_stale: bool,
}

impl VmFreshness {
    /// Waits until this node's state is as current as the caller asked for.
    pub(crate) async fn wait(self, server: &Server) -> Result<Source, Fault> {
        if self.or_stale && !self.stale {
            return server.read_or_fall_back().await;
        }
        server
            .read_barrier(Freshness { stale: self.stale })
            .await
            .map(|()| Source::AsRequested)
    }
}

/// Returns the VM with this name: current as of this call or, without a leader, as this node last knew it.
pub(crate) async fn find(server: &Server, name: &VmName) -> Result<(Source, Vm), Fault> {
    let source = server.read_or_fall_back().await?;
    Ok((source, look_up(server, name, source)?))
}

pub(crate) fn look_up(server: &Server, name: &VmName, source: Source) -> Result<Vm, Fault> {
    if let Some(vm) = server
        .inner
        .raft
        .read(|state| state.vm_named(name).cloned())
    {
        return Ok(vm);
    }
    let vm = name.clone();
    let fault = match source {
        Source::AsRequested => VmFault::VmNotFound(vm),
        // The VM may exist, so this is not "not found".
        Source::LastKnown(node) => VmFault::UnknownWithoutLeader { node, vm },
    };
    Err(fault.into())
}

/// Part of a list of VMs, which is in the order of their names.
#[derive(Debug, Clone, schemars::JsonSchema, serde::Deserialize)]
pub(crate) struct Page {
    /// Only VMs whose names follow this one. For the next page, give the last name of a page.
    after: Option<VmName>,
    /// Most VMs in the response. One with fewer is the last page. Without a limit, the response has all VMs.
    limit: Option<std::num::NonZeroU32>,
}

impl Page {
    /// Returns the VMs of this page among those with the labels that the caller sees.
    pub(crate) fn of<'a>(
        &self,
        state: &'a blixard_core::State,
        labels: &Labels,
        access: &Access,
    ) -> Vec<&'a Vm> {
        let after = self.after.as_ref();
        // The list of one project must not take longer as other projects grow.
        let candidates: Box<dyn Iterator<Item = &Vm>> = match access.listed_projects().as_deref() {
            Some([only]) => Box::new(state.vms_of_project(only.as_str(), after)),
            _ => Box::new(state.vms_by_name(after)),
        };
        candidates
            .filter(|vm| access.lists(vm.name.project()) && labels.select(state, vm))
            .take(self.limit.map_or(usize::MAX, |limit| limit.get() as usize))
            .collect()
    }
}

/// Filters of a list. The parameter `label` may be repeated.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "Vec<(String, String)>")]
pub(crate) struct Labels(Vec<LabelFilter>);

impl Labels {
    fn select(&self, state: &blixard_core::State, vm: &Vm) -> bool {
        self.0.is_empty() || LabelFilter::all_match(&self.0, &state.definition(vm).labels)
    }
}

impl TryFrom<Vec<(String, String)>> for Labels {
    type Error = String;

    fn try_from(parameters: Vec<(String, String)>) -> Result<Self, String> {
        let labels = parameters.iter().filter(|(name, _)| name == "label");
        labels
            .map(|(_, filter)| filter.parse())
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

impl JsonSchema for Labels {
    fn schema_name() -> Cow<'static, str> {
        "Labels".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "properties": { "label": {
            "description": "Only VMs with all these labels, each as `KEY=VALUE`, or as `KEY` for any value.",
            "type": "array", "items": { "type": "string", "pattern": "^[^=]" },
        } } })
    }
}
