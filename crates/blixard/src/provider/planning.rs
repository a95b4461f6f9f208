//! Plans the change of one resource. The node checks the change by a dry run, and this fits the result to OpenTofu's
//! rules:
//!
//! - A planned attribute has the value of the configuration, or its stored one. So the state keeps `2048M` where the node
//!   says `2G`, and a read replaces it only when the revision has changed.
//! - The apply plans each resource again, and that plan must keep the known values of the first.

use blixard_api::ErrorCode;
use blixard_provider::{Attribute, Reply, Value};

use super::refusals::{fault_of, may_pass, with_advice};
use super::resources::{Json, Resource, Run, Written};
use super::session::Session;
use super::values::{self, arguments, computed_names, merge, with_stand_ins};
use super::{detachments, images, timeouts};
use crate::failure::{Exit, Failure};

/// Attributes of a VM on which the default of no other attribute depends.
const INDEPENDENT: [&str; 7] = [
    "labels",
    "description",
    "vcpus",
    "memory",
    "first_boot",
    "container",
    timeouts::NAME,
];

/// Returns true if a change leaves a computed attribute as it is. Any other computed attribute is planned as unknown,
/// so OpenTofu also plans a change of each resource that refers to it.
fn outlasts_change(resource: Resource, name: &str, prior: &Value, planned: &Value) -> bool {
    let networks = |vm: &Value| match vm.get("network_cards") {
        Value::List(cards) => Vec::from_iter(cards.iter().map(|card| card.get("network").clone())),
        _ => Vec::new(),
    };
    match name {
        // At feature level 4, the update of a container makes another VM.
        "id" if resource == Resource::Vm => prior.get("image") == planned.get("image"),
        "id" | "serial" | images::FILE_HASH => true,
        "full_name" => prior.get("name") == planned.get("name"),
        "address" => networks(prior) == networks(planned),
        _ => false,
    }
}

/// Returns true if a dry run predicts the known attributes correctly, although some values of the configuration are
/// unknown until the apply. The dry run gets stand-ins for those: their stored values, or no value.
fn allows_dry_run(
    resource: Resource,
    attributes: &[Attribute],
    prior: &Value,
    config: &Value,
) -> bool {
    let mut names = attributes.iter().map(|attribute| attribute.name.as_str());
    names.all(|name| {
        let is_known = config.get(name).to_json().is_some();
        let has_stand_in = match resource {
            Resource::Vm => INDEPENDENT.contains(&name),
            _ => *prior != Value::Null,
        };
        is_known || has_stand_in
    })
}

impl Session {
    /// Plans the creation, change or replacement of a resource.
    pub(super) async fn plan(
        &self,
        resource: Resource,
        prior: &Value,
        config: &Value,
        reply: &mut Reply,
    ) -> anyhow::Result<()> {
        timeouts::check(config)?;
        let attributes = self.attributes(resource);
        let wanted = arguments(attributes, &with_stand_ins(config, prior));
        let mut stored = values::stored(prior);
        let mut was_detached = false;
        if let Some(stored) = &mut stored {
            self.steps.add_stored(resource, stored);
            was_detached = self.detachments.update_revision(stored).await;
        }

        reply.replaces = resource.replacing(self.client()?, prior, config).await?;
        if resource == Resource::Image {
            images::plan_source(self.client()?, stored.as_ref(), &wanted, reply).await?;
        }
        let mut result = None;
        if reply.replaces.is_empty() && allows_dry_run(resource, attributes, prior, config) {
            result = self
                .dry_run(resource, &wanted, stored.as_ref(), reply)
                .await?;
        }

        let is_known = config.to_json().is_some();
        let is_unchanged = result.as_ref().is_some_and(|written| written.is_unchanged);
        if is_known && is_unchanged && !was_detached {
            reply.value = self.unchanged(attributes, prior, config);
        } else {
            self.steps.add_write(resource, &wanted);
            if stored.is_some() {
                self.steps.add_release();
            }
            reply.value = self.changed(resource, prior, config, result, reply);
        }
        reply
            .value
            .set(timeouts::NAME, config.get(timeouts::NAME).clone());

        match (resource, &stored) {
            (Resource::Vm, Some(stored)) => detachments::note_plan(stored, &wanted),
            _ => Ok(()),
        }
    }

    /// Plans the deletion of a resource.
    pub(super) async fn plan_deletion(
        &self,
        resource: Resource,
        prior: &Value,
    ) -> anyhow::Result<()> {
        let Some(stored) = values::stored(prior) else {
            return Ok(());
        };
        if resource == Resource::Vm && stored["protect"] == true {
            let text = format!("VM {} is locked", resource.name_for_import(&stored));
            let next_step = "set `protect = false`, and apply that first";
            return Err(Failure::new(Exit::Conflict, text)
                .next_step(next_step)
                .into());
        }
        // This counts as a step, so that a refused step beside it is tried again.
        let record = async || {
            self.steps.add_stored(resource, &stored);
            self.steps.add_release();
            Ok(())
        };
        self.retries.run(may_pass, record).await
    }

    /// Returns the plan of a resource that stays as it is.
    fn unchanged(&self, attributes: &[Attribute], prior: &Value, config: &Value) -> Value {
        // OpenTofu accepts a stored value in place of a configured one, unless it is null.
        let mut planned = prior.clone();
        for Attribute { name, .. } in attributes {
            if *prior.get(name) == Value::Null {
                planned.set(name, config.get(name).clone());
            }
        }
        // OpenTofu plans a resource again during the apply only if its first plan had a change. No change is left now,
        // so the first plan had unknown values. That plan used the configuration's spelling of the known values, such
        // as `2048M`, and this plan must keep it.
        if self.is_applying.get() && planned == *prior {
            return merge(attributes, config, prior);
        }
        planned
    }

    /// Returns the plan of a resource that is created or changed. `result` is that of its dry run.
    fn changed(
        &self,
        resource: Resource,
        prior: &Value,
        config: &Value,
        result: Option<Written>,
        reply: &mut Reply,
    ) -> Value {
        let attributes = self.attributes(resource);
        let mut others = Value::Unknown;
        if let Some(written) = result {
            reply.warnings.extend(written.warnings);
            // For a creation, the attributes that the configuration leaves out stay unknown. The plan during the apply
            // must repeat all known values, and its dry run may fail, as when another VM has filled the quota.
            if *prior != Value::Null {
                others = self.state_of(resource, written.fields);
            }
        }

        let mut planned = merge(attributes, config, &others);
        let keeps_identity = *prior != Value::Null && reply.replaces.is_empty();
        for name in computed_names(attributes) {
            let mut value = Value::Unknown;
            if keeps_identity && outlasts_change(resource, name, prior, &planned) {
                value = prior.get(name).clone();
            }
            planned.set(name, value);
        }
        planned
    }

    /// Asks the node about a change. Returns `None` if the answer must wait for other steps of the plan.
    async fn dry_run(
        &self,
        resource: Resource,
        wanted: &Json,
        stored: Option<&Json>,
        reply: &mut Reply,
    ) -> anyhow::Result<Option<Written>> {
        let client = self.client()?;
        // `Ok(Err(warning))` means that the refusal is left to the apply, with an optional warning.
        let attempt = async || match resource.write(client, wanted, stored, Run::Dry).await {
            Ok(written) => Ok(Ok(written)),
            // The write that follows reports the refusal, with its next step.
            Err(_) if self.is_applying.get() && stored.is_none() => Ok(Err(None)),
            Err(error) if self.is_applying.get() => Err(error),
            Err(error) => self.defer(resource, wanted, error).map(Err),
        };
        let answer = self.retries.run(may_pass, attempt).await;
        let warning = match answer.map_err(|error| with_advice(resource, wanted, stored, error))? {
            Ok(written) => return Ok(Some(written)),
            Err(warning) => warning,
        };
        if resource == Resource::Vm && !self.is_applying.get() {
            self.steps.check_references(client, wanted).await?;
        }
        reply.warnings.extend(warning);
        Ok(None)
    }

    /// Decides whether the refusal of a dry run fails the plan. Returns `Ok`, with an optional warning, if the refusal
    /// is left to the apply, as when another step of the plan may remove its cause.
    fn defer(
        &self,
        resource: Resource,
        wanted: &Json,
        error: anyhow::Error,
    ) -> anyhow::Result<Option<String>> {
        let Some(fault) = fault_of(&error) else {
            return Err(error);
        };
        match fault.code {
            ErrorCode::StaleRevision | ErrorCode::NeedsUpgrade => Err(error),
            // With `-replace`, OpenTofu first asks for an ordinary plan. An error here would prevent the replacement
            // too.
            ErrorCode::NeedsNewVm => Ok(Some(format!(
                "{fault}. The apply will fail, unless `-replace` lets it delete the VM with its disk"
            ))),
            // A destroy also begins with an ordinary plan, and must work after an apply that has ended halfway.
            ErrorCode::OverQuota => Ok(Some(fault.to_string())),
            ErrorCode::NameTaken if self.steps.is_gone(resource, wanted) => Ok(Some(format!(
                "{fault}, and another client has made it. The apply will fail"
            ))),
            _ if !self.steps.may_remove(fault, resource, wanted) => Err(error),
            ErrorCode::NameTaken => Ok(None),
            _ if may_pass(&error) => Ok(Some(format!(
                "{fault}. The apply will fail, unless another step of this plan changes that"
            ))),
            _ => Ok(None),
        }
    }
}
