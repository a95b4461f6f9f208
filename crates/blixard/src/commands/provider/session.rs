//! Answers the calls of one run of OpenTofu. The node plans each change by a dry run, and this fits the result to
//! OpenTofu's rules:
//!
//! - A planned attribute has the value of the configuration, or its stored one. So the state keeps `2048M` where the node
//!   says `2G`, and a read replaces it only when the revision has changed.
//! - An apply gives each known value of its plan.
//! - The apply plans each resource again, and that plan must keep the known values of the first.

use std::cell::{Cell, OnceCell};

use anyhow::Context;
use blixard_api::{Client, ClientError, ErrorCode, FaultKind};
use blixard_core::ProjectName;
use blixard_provider::{Attribute, Call, Mode, Reply, Schemas, Shape, Value};
use schemars::JsonSchema;
use serde::Deserialize;

use super::data;
use super::resources::{Resource, Written, attributes_of, decode};
use crate::failure::{Exit, Failure, next_step_of};
use crate::support::connect::NodeAddress;
use crate::support::contexts::ContextName;

/// Settings of the provider. Without them, the same variables and contexts apply as to other commands.
#[derive(JsonSchema, Deserialize)]
struct Settings {
    /// Node to ask, as `--addr` takes it.
    addr: Option<String>,
    /// Context whose nodes to ask.
    #[schemars(with = "Option<String>")]
    context: Option<ContextName>,
    /// Project of the names without one.
    project: Option<ProjectName>,
}

/// State of one run.
pub(super) struct Session {
    schemas: Schemas,
    client: OnceCell<Client>,
    /// True if the plan changes something that other resources may need. No node can check those before the apply.
    has_pending_change: Cell<bool>,
    /// True once an apply has begun. OpenTofu then plans a resource only after all that it needs.
    is_applying: Cell<bool>,
}

fn fault_of(error: &anyhow::Error) -> Option<&blixard_api::Fault> {
    match error.downcast_ref()? {
        ClientError::Fault(fault) => Some(fault),
        _ => None,
    }
}

/// Adds the next step to the refusal of a change that needs a new VM.
fn with_replace_advice(error: anyhow::Error) -> anyhow::Error {
    if fault_of(&error).map(|fault| fault.code) != Some(ErrorCode::NeedsNewVm) {
        return error;
    }
    let next_step =
        "`tofu apply -replace=ADDRESS` deletes the VM with its disk, and creates it again";
    Failure::new(Exit::Conflict, error)
        .next_step(next_step)
        .into()
}

/// Returns the configuration, with the attributes that it leaves out taken from `others`.
fn merge(attributes: &[Attribute], config: &Value, others: &Value) -> Value {
    let Value::Map(_) = config else {
        return config.clone();
    };
    let field = |attribute: &Attribute| {
        let other = match others {
            Value::Unknown => others,
            _ => others.get(&attribute.name),
        };
        let value = match (&attribute.shape, config.get(&attribute.name)) {
            (_, Value::Null) => other.clone(),
            (Shape::Object(inner), value) => merge(inner, value, other),
            (Shape::Objects(inner), Value::List(items)) => {
                let other_at = |index| match other {
                    Value::List(others) => others.get(index).unwrap_or(&Value::Null),
                    _ => other,
                };
                let merged = items
                    .iter()
                    .enumerate()
                    .map(|(index, it)| merge(inner, it, other_at(index)));
                Value::List(merged.collect())
            }
            (_, value) => value.clone(),
        };
        (attribute.name.clone(), value)
    };
    Value::Map(attributes.iter().map(field).collect())
}

/// Returns a plan with its unknown values taken from the result.
fn resolve(planned: &Value, result: &Value) -> Value {
    match (planned, result) {
        (Value::Unknown, _) => result.clone(),
        (Value::Map(fields), _) => Value::Map(
            fields
                .iter()
                .map(|(name, it)| (name.clone(), resolve(it, result.get(name))))
                .collect(),
        ),
        (Value::List(items), Value::List(results)) => {
            let results = results.iter().chain(std::iter::repeat(&Value::Null));
            Value::List(
                items
                    .iter()
                    .zip(results)
                    .map(|(it, result)| resolve(it, result))
                    .collect(),
            )
        }
        _ => planned.clone(),
    }
}

fn computed_names(attributes: &[Attribute]) -> impl Iterator<Item = &str> {
    let computed = attributes.iter().filter(|it| it.mode == Mode::Computed);
    computed.map(|it| it.name.as_str())
}

/// Returns true if a change leaves a computed attribute as it is. Each other one makes OpenTofu plan its users too.
fn outlasts_change(resource: Resource, name: &str, prior: &Value, planned: &Value) -> bool {
    let networks = |vm: &Value| match vm.get("network_cards") {
        Value::List(cards) => Vec::from_iter(cards.iter().map(|it| it.get("network").clone())),
        _ => Vec::new(),
    };
    match name {
        // At feature level 4, the update of a container makes another VM.
        "id" if resource == Resource::Vm => prior.get("image") == planned.get("image"),
        "id" | "serial" => true,
        "full_name" => prior.get("name") == planned.get("name"),
        "address" => networks(prior) == networks(planned),
        _ => false,
    }
}

impl Session {
    pub(super) fn new() -> Self {
        let resources = Resource::ALL.map(|it| (it.name().to_owned(), it.attributes()));
        Self {
            schemas: Schemas {
                provider: attributes_of::<Settings>(),
                resources: resources.into(),
                data_sources: data::schemas(),
            },
            client: OnceCell::new(),
            has_pending_change: Cell::new(false),
            is_applying: Cell::new(false),
        }
    }

    pub(super) fn schemas(&self) -> &Schemas {
        &self.schemas
    }

    pub(super) async fn close(&self) {
        if let Some(client) = self.client.get() {
            crate::support::connect::close(client).await;
        }
    }

    fn client(&self) -> anyhow::Result<&Client> {
        self.client
            .get()
            .context("the provider has no settings yet")
    }

    fn attributes(&self, resource: Resource) -> &[Attribute] {
        &self.schemas.resources[resource.name()]
    }

    /// Returns what a node has said of a resource as a state, with all defaults written out.
    fn state_of(&self, resource: Resource, fields: serde_json::Value) -> Value {
        Value::from(fields).with_attributes(self.attributes(resource), |it| it.default.clone())
    }

    pub(super) async fn answer(&self, call: Call) -> Reply {
        let mut reply = Reply::default();
        if let Err(error) = self.fill(call, &mut reply).await {
            let text = blixard_runtime::secret::without_tickets(&format!("{error:#}"));
            reply.error = Some((text, next_step_of(&error).unwrap_or_default()));
        }
        reply
    }

    async fn fill(&self, call: Call, reply: &mut Reply) -> anyhow::Result<()> {
        match call {
            Call::Configure(config) => {
                let unknown = "the settings of the provider must be known before the apply";
                let settings: Settings = decode(&config.to_json().context(unknown)?)?;
                let node =
                    NodeAddress::of_settings(settings.addr, settings.context, settings.project);
                let client = node.client().await?.with_members().await?;
                drop(self.client.set(client));
            }
            Call::Read(kind, prior) => {
                reply.value = prior.clone();
                reply.value = self.read(Resource::named(&kind)?, &prior).await?;
            }
            Call::Import(kind, name) => {
                let resource = Resource::named(&kind)?;
                let found = resource
                    .read(self.client()?, &resource.key_of_import(&name))
                    .await?;
                let missing =
                    || Failure::new(Exit::NotFound, format!("there is no {kind} named {name}"));
                reply.value = self.state_of(resource, found.ok_or_else(missing)?);
            }
            Call::Plan {
                config: Value::Null,
                ..
            }
            | Call::Upgrade(..) => {}
            Call::Plan {
                kind,
                prior,
                config,
            } => {
                self.plan(Resource::named(&kind)?, &prior, &config, reply)
                    .await?
            }
            Call::Apply {
                kind,
                prior,
                planned,
                config,
            } => {
                self.is_applying.set(true);
                reply.value = prior.clone();
                self.apply(Resource::named(&kind)?, &prior, &planned, &config, reply)
                    .await?;
            }
            Call::ReadData(kind, config) => {
                let name = config.get("name").to_json().unwrap_or_default();
                let fields = Value::from(data::read(self.client()?, &kind, &name).await?);
                let attributes = &self.schemas.data_sources[&kind];
                let fields = fields.with_attributes(attributes, |it| it.default.clone());
                reply.value = merge(attributes, &config, &fields);
            }
        }
        Ok(())
    }

    async fn read(&self, resource: Resource, prior: &Value) -> anyhow::Result<Value> {
        let stored = prior.to_json().unwrap_or_default();
        let Some(fields) = resource.read(self.client()?, &stored).await? else {
            return Ok(Value::Null);
        };
        let mut present = self.state_of(resource, fields);
        if present.get("revision") == prior.get("revision") {
            let mut kept = prior.clone();
            for name in computed_names(self.attributes(resource)) {
                kept.set(name, present.get(name).clone());
            }
            return Ok(kept);
        }
        if present.get("full_name") == prior.get("full_name")
            && *prior.get("full_name") != Value::Null
        {
            present.set("name", prior.get("name").clone());
        }
        for name in resource.unreadable() {
            present.set(name, prior.get(name).clone());
        }
        Ok(present)
    }

    async fn plan(
        &self,
        resource: Resource,
        prior: &Value,
        config: &Value,
        reply: &mut Reply,
    ) -> anyhow::Result<()> {
        let attributes = self.attributes(resource);
        reply.replaces = resource.replacing(self.client()?, prior, config).await?;
        let mut result = None;
        if let Some(wanted) = config.to_json().filter(|_| reply.replaces.is_empty()) {
            let stored = prior.to_json().filter(|it| !it.is_null());
            match resource
                .write(self.client()?, &wanted, stored.as_ref(), true)
                .await
            {
                Ok(written) => result = Some(written),
                // The write that follows reports the refusal, with its next step.
                Err(error) if self.is_applying.get() && stored.is_none() => drop(error),
                Err(error) if self.is_applying.get() => return Err(with_replace_advice(error)),
                Err(error) => reply.warnings.extend(self.defer(error)?),
            }
        }

        if let Some(Written {
            is_unchanged: true, ..
        }) = result
        {
            // OpenTofu accepts a stored value in place of a configured one, unless it is null.
            reply.value = prior.clone();
            for Attribute { name, .. } in attributes {
                if *prior.get(name) == Value::Null {
                    reply.value.set(name, config.get(name).clone());
                }
            }
            // An apply repeats no empty plan. So the first plan had unknown values, and with them the spelling of the
            // configuration, which this plan must keep.
            if self.is_applying.get() && reply.value == *prior {
                reply.value = merge(attributes, config, prior);
            }
            return Ok(());
        }
        if resource != Resource::Vm {
            self.has_pending_change.set(true);
        }

        let mut others = Value::Unknown;
        if let Some(written) = result {
            reply.warnings.extend(written.warnings);
            // The second dry run of a creation may fail, as when another VM has filled the quota.
            if *prior != Value::Null {
                others = self.state_of(resource, written.fields);
            }
        }
        reply.value = merge(attributes, config, &others);
        let keeps_identity = *prior != Value::Null && reply.replaces.is_empty();
        for name in computed_names(attributes) {
            let is_kept = keeps_identity && outlasts_change(resource, name, prior, &reply.value);
            reply.value.set(
                name,
                if is_kept {
                    prior.get(name).clone()
                } else {
                    Value::Unknown
                },
            );
        }
        Ok(())
    }

    /// Leaves a refusal of a dry run to the apply, if other steps of the plan may end it. Returns a warning about it.
    fn defer(&self, error: anyhow::Error) -> anyhow::Result<Option<String>> {
        let Some(fault) = fault_of(&error) else {
            return Err(error);
        };
        let is_about_others = matches!(
            fault.kind,
            FaultKind::NotFound | FaultKind::Conflict | FaultKind::Forbidden
        );
        match fault.code {
            ErrorCode::StaleRevision | ErrorCode::NeedsUpgrade => Err(error),
            // A plan with `-replace` begins like any other, so an error here would prevent that too.
            ErrorCode::NeedsNewVm => Ok(Some(format!(
                "{fault}. The apply will fail, unless `-replace` lets it delete the VM with its disk"
            ))),
            // The plan may delete the other object first.
            ErrorCode::NameTaken => Ok(None),
            _ if is_about_others && self.has_pending_change.get() => Ok(None),
            ErrorCode::OverQuota => Ok(Some(fault.to_string())),
            _ => Err(error),
        }
    }

    async fn apply(
        &self,
        resource: Resource,
        prior: &Value,
        planned: &Value,
        config: &Value,
        reply: &mut Reply,
    ) -> anyhow::Result<()> {
        let client = self.client()?;
        let stored = prior.to_json().filter(|it| !it.is_null());
        if *planned == Value::Null {
            resource.delete(client, &stored.unwrap_or_default()).await?;
            reply.value = Value::Null;
            return Ok(());
        }

        let wanted = config
            .to_json()
            .context("the configuration has unknown values")?;
        if let Some(stored) = &stored {
            resource.check_revision(client, stored).await?;
        }
        let written = resource
            .write(client, &wanted, stored.as_ref(), false)
            .await;
        let written = written.map_err(|error| match fault_of(&error).map(|fault| fault.code) {
            Some(ErrorCode::NameTaken) if stored.is_none() => {
                let name = resource.name_for_import(&wanted);
                let import = format!("tofu import {}.RESOURCE {name}", resource.name());
                let next_step =
                    format!("an interrupted apply may have made it: `{import}` takes it over");
                Failure::new(Exit::Conflict, error)
                    .next_step(next_step)
                    .into()
            }
            _ => with_replace_advice(error),
        })?;
        reply.value = resolve(planned, &self.state_of(resource, written.fields));
        // The resource exists now. OpenTofu would replace one whose apply has failed, with its disk.
        reply.warnings.extend(written.later_problem);
        Ok(())
    }
}
