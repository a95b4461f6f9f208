//! Keeps the definitions of VMs in the state.
//!
//! Raft snapshots store each VM in the released forms, `VmSpec` and `VmOptions`, which cannot gain fields. The section
//! `definitions` adds the fields in which a definition differs from what those forms describe. So a new property is
//! stored without a change here. In memory, each VM has its whole definition.
#![allow(
    deprecated,
    reason = "this module keeps the deprecated fields of the state up to date"
)]

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::Value;

use super::definition::{Fields, Record, Stored, VmDefinition};
use super::options::{Resize, VmOptions};
use super::record::{Vm, VmSpec};
use crate::{State, VmId};

impl State {
    /// Returns the definition of a VM.
    pub fn definition(&self, vm: &Vm) -> Cow<'_, VmDefinition> {
        match self.definitions.0.get(&vm.id) {
            Some(stored) => Cow::Borrowed(&stored.definition),
            // The field `vms` is public, so a program may have added a VM without a command.
            None => Cow::Owned(released_definition(self, vm)),
        }
    }

    /// Returns the change of size that waits for the VM's next run.
    pub fn pending_resize(&self, vm: &Vm) -> Option<Resize> {
        self.vm_options.get(&vm.id)?.resize
    }

    /// Returns the options of a VM.
    #[deprecated(since = "0.3.0", note = "use `State::definition`")]
    pub fn options_of(&self, vm: &Vm) -> VmOptions {
        self.vm_options.get(&vm.id).cloned().unwrap_or_default()
    }

    /// Returns the spec of a definition, if it describes all of the definition.
    pub(crate) fn whole_spec(record: &Record) -> Option<&VmSpec> {
        let Record { vm, definition, .. } = record;
        (VmDefinition::from_released(&vm.name, &vm.spec, &VmOptions::default()) == *definition)
            .then_some(&vm.spec)
    }

    /// Adds or replaces a VM.
    pub(crate) fn store(&mut self, record: Record) {
        let Record {
            vm,
            definition,
            resize,
        } = record;
        let schedules = self.schedules_of(vm.id);
        let kept = self.kept_replicas_after(vm.id, &definition, &self.policies);
        self.policies.keep_replicas(vm.id, kept);

        set_options(self, vm.id, definition.to_options(resize));
        let additions = additions(&released_definition(self, &vm), &definition);
        self.definitions.0.insert(
            vm.id,
            Stored {
                definition,
                additions,
            },
        );
        let id = vm.id;
        self.vms.insert(id, vm);
        self.forget_ended_schedules(id, schedules);
        self.reindex(id);
    }
}

/// Ends the pending change of a VM's size: the VM then reserves only its new size.
pub(super) fn end_resize(state: &mut State, id: VmId) {
    let Some((vm, mut options)) = state
        .vms
        .get_mut(&id)
        .zip(state.vm_options.get(&id).cloned())
    else {
        return;
    };
    if let Some(resize) = options.resize.take() {
        vm.reserve(resize.to);
        set_options(state, id, options);
        state.reindex(id);
    }
}

pub(crate) fn forget_definition(state: &mut State, id: VmId) {
    state.definitions.0.remove(&id);
    state.vm_options.remove(&id);
    state.policies.keep_replicas(id, 0);
    state.network.release(id);
    state.reindex(id);
}

/// Returns what a snapshot has to store in addition to the released forms: a JSON object by the ids of the VMs.
pub(crate) fn definition_additions(state: &State) -> Option<Vec<u8>> {
    let with_additions = state
        .definitions
        .0
        .iter()
        .filter(|(_, stored)| !stored.additions.is_empty());
    let members: Vec<_> = with_additions
        .map(|(id, stored)| format!("\"{id}\":{}", stored.additions))
        .collect();
    (!members.is_empty()).then(|| format!("{{{}}}", members.join(",")).into_bytes())
}

/// Builds the definitions of the VMs that have additions in a snapshot.
///
/// # Errors
/// When an addition belongs to no VM, or this release does not know one of its fields.
pub(crate) fn restore_additions(
    state: &mut State,
    all: BTreeMap<VmId, Fields>,
) -> Result<(), String> {
    for (id, additions) in all {
        let vm = state
            .vms
            .get(&id)
            .ok_or_else(|| format!("a definition of the unknown VM {id}"))?;
        let mut merged = fields(&released_definition(state, vm));
        merged.extend(additions.clone());
        merged.retain(|_, value| !value.is_null());

        let definition =
            serde_json::from_value(Value::Object(merged)).map_err(|error| error.to_string())?;
        state.definitions.0.insert(
            id,
            Stored {
                definition,
                additions: to_text(additions),
            },
        );
    }
    Ok(())
}

/// Builds the definitions of the VMs that have no additions in a snapshot.
pub(crate) fn restore_definitions(state: &mut State) {
    let mut restored = Vec::new();
    for vm in state.vms.values() {
        if !state.definitions.0.contains_key(&vm.id) {
            let stored = Stored {
                definition: released_definition(state, vm),
                additions: Box::default(),
            };
            restored.push((vm.id, stored));
        }
    }
    state.definitions.0.extend(restored);
}

/// Checks that definitions and released forms belong to VMs, and agree.
pub(crate) fn check_definitions(state: &State) -> Result<(), String> {
    if let Some(id) = state
        .definitions
        .0
        .keys()
        .chain(state.vm_options.keys())
        .find(|id| !state.vms.contains_key(id))
    {
        return Err(format!("there is a definition of the unknown VM {id}"));
    }
    for vm in state.vms.values() {
        if let Some(stored) = state.definitions.0.get(&vm.id)
            && additions(&released_definition(state, vm), &stored.definition) != stored.additions
        {
            return Err(format!("VM {} has two definitions", vm.name));
        }
    }
    Ok(())
}

fn released_definition(state: &State, vm: &Vm) -> VmDefinition {
    VmDefinition::from_released(
        &vm.name,
        &vm.spec,
        state
            .vm_options
            .get(&vm.id)
            .unwrap_or(&VmOptions::default()),
    )
}

fn set_options(state: &mut State, id: VmId, options: VmOptions) {
    match options == VmOptions::default() {
        true => state.vm_options.remove(&id),
        false => state.vm_options.insert(id, options),
    };
}

/// Returns the fields that turn `released` into `whole`.
fn additions(released: &VmDefinition, whole: &VmDefinition) -> Box<str> {
    if released == whole {
        return Box::default();
    }
    let released = fields(released);
    let whole = fields(whole);
    let differing = released
        .keys()
        .chain(whole.keys())
        .filter(|name| released.get(*name) != whole.get(*name));
    to_text(
        differing
            .map(|name| (name.clone(), whole.get(name).cloned().unwrap_or_default()))
            .collect(),
    )
}

fn to_text(additions: Fields) -> Box<str> {
    if additions.is_empty() {
        Box::default()
    } else {
        Value::Object(additions).to_string().into()
    }
}

fn fields(definition: &VmDefinition) -> Fields {
    match serde_json::to_value(definition) {
        Ok(Value::Object(fields)) => fields,
        _ => unreachable!("a struct of plain data always encodes as an object"),
    }
}
