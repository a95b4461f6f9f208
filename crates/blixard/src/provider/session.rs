//! Answers the calls of one run of OpenTofu.

use std::cell::{Cell, OnceCell};

use anyhow::Context;
use blixard_api::Client;
use blixard_core::ProjectName;
use blixard_provider::{Attribute, Call, Reply, Schemas, Value};
use schemars::JsonSchema;
use serde::Deserialize;

use super::detachments::Detachments;
use super::references::Steps;
use super::resources::{Resource, attributes_of, decode};
use super::retries::StepRetries;
use super::values::{computed_names, merge};
use super::{data, images, timeouts};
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
    pub(super) steps: Steps,
    pub(super) retries: StepRetries,
    pub(super) detachments: Detachments,
    /// True once an apply has begun. OpenTofu then plans a resource only after all that it needs.
    pub(super) is_applying: Cell<bool>,
}

impl Session {
    pub(super) fn new() -> Self {
        let resources =
            Resource::ALL.map(|resource| (resource.name().to_owned(), resource.attributes()));
        Self {
            schemas: Schemas {
                provider: attributes_of::<Settings>(),
                resources: resources.into(),
                data_sources: data::schemas(),
            },
            client: OnceCell::new(),
            steps: Steps::default(),
            retries: StepRetries::default(),
            detachments: Detachments::default(),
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

    pub(super) fn client(&self) -> anyhow::Result<&Client> {
        self.client
            .get()
            .context("the provider has no settings yet")
    }

    pub(super) fn attributes(&self, resource: Resource) -> &[Attribute] {
        &self.schemas.resources[resource.name()]
    }

    /// Returns what a node has said of a resource as a state, with all defaults written out.
    pub(super) fn state_of(&self, resource: Resource, fields: serde_json::Value) -> Value {
        Value::from(fields).with_attributes(self.attributes(resource), |attribute| {
            attribute.default.clone()
        })
    }

    pub(super) async fn answer(&self, call: Call) -> Reply {
        let mut reply = Reply::default();
        if let Err(error) = self.fill(call, &mut reply).await {
            let text = blixard_runtime::secret::without_tickets(&format!("{error:#}"));
            reply.error = Some((text, next_step_of(&error).unwrap_or_default().to_string()));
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
            Call::Upgrade(..) => {}
            Call::Plan {
                kind,
                prior,
                config: Value::Null,
            } => self.plan_deletion(Resource::named(&kind)?, &prior).await?,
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
                ..
            } => {
                self.is_applying.set(true);
                reply.value = prior.clone();
                self.apply(Resource::named(&kind)?, &prior, &planned, reply)
                    .await?;
            }
            Call::ReadData(kind, config) => {
                let name = config.get("name").to_json().unwrap_or_default();
                let fields = Value::from(data::read(self.client()?, &kind, &name).await?);
                let attributes = &self.schemas.data_sources[&kind];
                let fields =
                    fields.with_attributes(attributes, |attribute| attribute.default.clone());
                reply.value = merge(attributes, &config, &fields);
            }
        }
        Ok(())
    }

    async fn read(&self, resource: Resource, prior: &Value) -> anyhow::Result<Value> {
        let stored = prior.to_json().unwrap_or_default();
        let Some(fields) = resource.read(self.client()?, &stored).await? else {
            self.steps.add_gone(resource, &stored);
            return Ok(Value::Null);
        };
        self.steps.add_stored(resource, &fields);
        let mut present = self.state_of(resource, fields);
        present.set(timeouts::NAME, prior.get(timeouts::NAME).clone());
        if resource == Resource::Image {
            present.set(images::FILE_HASH, prior.get(images::FILE_HASH).clone());
        }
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
}
