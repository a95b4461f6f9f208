//! The calls that OpenTofu makes for a plan, an apply, an import and a destroy. It panics where OpenTofu would report a
//! bug in the provider.
//!
//! The numbers of fields are those of `tfplugin6.proto`, the public definition of the protocol.

use std::collections::BTreeMap;
use std::process::Command;

use serde_json::{Value, json};

use super::plugin::{Message, Plugin};
use super::values::{Schema, UNKNOWN, decode, encode, includes};
use crate::test_node::TestEnv;

/// Severities of a diagnostic.
const ERROR: u64 = 1;
const WARNING: u64 = 2;

/// Error that OpenTofu shows to its user.
#[derive(Debug)]
pub(super) struct Diagnostic {
    pub(super) summary: String,
    pub(super) detail: String,
}

/// Returns the warnings among the diagnostics of a response, or their error.
fn warnings_of(diagnostics: &[Message]) -> Result<Vec<String>, Diagnostic> {
    let mut warnings = Vec::new();
    for diagnostic in diagnostics {
        let summary = diagnostic.text(2);
        let detail = diagnostic.text(3);
        match diagnostic.number(1) {
            ERROR => return Err(Diagnostic { summary, detail }),
            WARNING => warnings.push(summary),
            other => panic!("{summary} has the severity {other}"),
        }
    }
    Ok(warnings)
}

/// Begins a request about a kind of resource or data source.
fn request_for(kind: &str) -> Message {
    Message::default().with(1, kind)
}

/// Checks a state that the provider has returned.
fn state_of(schema: &Schema, message: &Message) -> Value {
    let state = decode(message);
    assert!(schema.admits(&state), "the schema rejects {state}");
    assert!(!state.to_string().contains(UNKNOWN), "{state}");
    state
}

#[derive(Debug, PartialEq)]
pub(super) enum Action {
    None,
    Create,
    Update,
    /// Deletes the resource and creates another, because of this attribute.
    Replace(String),
}

#[derive(Debug)]
pub(super) struct Plan {
    kind: String,
    pub(super) prior: Value,
    /// The configuration. A test fills in its unknown values before the apply.
    pub(super) config: Value,
    pub(super) planned: Value,
    pub(super) action: Action,
    pub(super) warnings: Vec<String>,
}

/// One process of the provider, with its schemas.
pub(super) struct Provider {
    pub(super) plugin: Plugin,
    pub(super) settings: Schema,
    pub(super) resources: BTreeMap<String, Schema>,
    pub(super) data_sources: BTreeMap<String, Schema>,
}

fn schema_of(message: &Message) -> Schema {
    let mut schema = Schema::decode(&message.get(2).all(2));
    for block in message.get(2).all(3) {
        schema.add_block(block.text(1), Schema::decode(&block.get(2).all(2)));
    }
    schema
}

fn schemas_of(entries: &[Message]) -> BTreeMap<String, Schema> {
    let entries = entries.iter();
    entries
        .map(|entry| (entry.text(1), schema_of(&entry.get(2))))
        .collect()
}

impl Provider {
    pub(super) fn start(env: &TestEnv) -> Self {
        Self::start_command(env, env.command(&["provider", "serve"]))
    }

    pub(super) fn start_command(env: &TestEnv, command: Command) -> Self {
        let plugin = Plugin::start(env, command);
        let path = "/tfplugin6.Provider/GetProviderSchema";
        let response = plugin.call(path, &Message::default()).unwrap();
        warnings_of(&response.all(4)).unwrap();
        Self {
            plugin,
            settings: schema_of(&response.get(1)),
            resources: schemas_of(&response.all(2)),
            data_sources: schemas_of(&response.all(3)),
        }
    }

    pub(super) fn call(&self, method: &str, request: &Message) -> Message {
        let path = format!("/tfplugin6.Provider/{method}");
        let response = self.plugin.call(&path, request);
        response.unwrap_or_else(|status| panic!("{method} has the gRPC status {status}"))
    }

    pub(super) fn configure(&self, settings: &Value) -> Result<(), Diagnostic> {
        let settings = encode(&self.settings.complete(settings));
        let request = Message::default().with(1, &settings);
        warnings_of(&self.call("ValidateProviderConfig", &request).all(2))?;
        let request = Message::default().with(1, "1.11.0").with(2, &settings);
        warnings_of(&self.call("ConfigureProvider", &request).all(1))?;
        Ok(())
    }

    pub(super) fn read_data(&self, kind: &str, config: &Value) -> Result<Value, Diagnostic> {
        let schema = &self.data_sources[kind];
        let request = request_for(kind).with(2, encode(&schema.complete(config)));
        warnings_of(&self.call("ValidateDataResourceConfig", &request).all(1))?;
        let response = self.call("ReadDataSource", &request);
        warnings_of(&response.all(2))?;
        Ok(state_of(schema, &response.get(1)))
    }

    /// Converts a resource of a state file, which is JSON.
    pub(super) fn upgrade(&self, kind: &str, stored: &Value) -> Value {
        let raw_state = Message::default().with(1, stored.to_string());
        let request = request_for(kind).with(3, raw_state.0);
        let response = self.call("UpgradeResourceState", &request);
        warnings_of(&response.all(2)).unwrap();
        state_of(&self.resources[kind], &response.get(1))
    }

    /// Returns the present state of a stored resource, or null if the resource is gone.
    pub(super) fn refresh(&self, kind: &str, stored: &Value) -> Result<Value, Diagnostic> {
        if stored.is_null() {
            return Ok(Value::Null);
        }
        let request = request_for(kind).with(2, encode(&self.upgrade(kind, stored)));
        let response = self.call("ReadResource", &request);
        warnings_of(&response.all(2))?;
        Ok(state_of(&self.resources[kind], &response.get(1)))
    }

    fn import(&self, kind: &str, id: &str) -> Result<Value, Diagnostic> {
        let response = self.call("ImportResourceState", &request_for(kind).with(2, id));
        warnings_of(&response.all(2))?;
        let [imported] = &response.all(1)[..] else {
            panic!("{kind} {id} is not exactly one resource");
        };
        assert_eq!(imported.text(1), kind);
        self.refresh(kind, &state_of(&self.resources[kind], &imported.get(2)))
    }

    pub(super) fn plan(
        &self,
        kind: &str,
        prior: &Value,
        config: &Value,
    ) -> Result<Plan, Diagnostic> {
        let schema = &self.resources[kind];
        let config = schema.complete(config);
        let request = request_for(kind).with(2, encode(&config));
        warnings_of(&self.call("ValidateResourceConfig", &request).all(1))?;

        let mut proposed = config.clone();
        for (name, attribute) in &schema.0 {
            if attribute.is_computed && config[name].is_null() {
                proposed[name] = prior[name].clone();
            }
        }
        let request = request_for(kind)
            .with(2, encode(prior))
            .with(3, encode(&proposed))
            .with(4, encode(&config));
        let response = self.call("PlanResourceChange", &request);
        let warnings = warnings_of(&response.all(4))?;
        let mut planned = decode(&response.get(1));
        assert!(
            schema.admits(&planned) && schema.permits_plan(prior, &config, &planned),
            "invalid plan: {planned}\nconfiguration: {config}\nstate: {prior}"
        );

        let action = if prior.is_null() {
            Action::Create
        } else if let Some(path) = response.all(2).first() {
            planned = self.plan(kind, &Value::Null, &config)?.planned;
            Action::Replace(path.get(1).text(1))
        } else if planned == *prior {
            Action::None
        } else {
            Action::Update
        };
        Ok(Plan {
            kind: kind.to_owned(),
            prior: prior.clone(),
            config,
            planned,
            action,
            warnings,
        })
    }

    /// Carries out one step. OpenTofu stores the state of the response also if the step has failed.
    fn apply(
        &self,
        kind: &str,
        state: &mut Value,
        planned: &Value,
        config: &Value,
    ) -> Result<(), Diagnostic> {
        let request = request_for(kind)
            .with(2, encode(state))
            .with(3, encode(planned))
            .with(4, encode(config));
        let response = self.call("ApplyResourceChange", &request);
        *state = state_of(&self.resources[kind], &response.get(1));
        let warnings = warnings_of(&response.all(3))?;
        assert!(warnings.is_empty(), "{warnings:?}");
        assert!(
            includes(state, planned),
            "{state}\nbreaks the plan {planned}"
        );
        Ok(())
    }
}

/// Working folder of OpenTofu, whose state has at most one resource of each kind.
pub(super) struct Tofu {
    /// OpenTofu starts one process for a plan and another for its apply. Here each serves several runs, to save time.
    pub(super) planner: Provider,
    applier: Provider,
    /// The state, as an object with a field for each kind.
    pub(super) state: Value,
}

impl Tofu {
    pub(super) fn start(env: &TestEnv, settings: &Value) -> Self {
        let tofu = Self {
            planner: Provider::start(env),
            applier: Provider::start(env),
            state: json!({}),
        };
        tofu.planner.configure(settings).unwrap();
        tofu.applier.configure(settings).unwrap();
        tofu
    }

    pub(super) fn plan(&self, kind: &str, config: &Value) -> Result<Plan, Diagnostic> {
        let prior = self.planner.refresh(kind, &self.state[kind])?;
        self.planner.plan(kind, &prior, config)
    }

    pub(super) fn apply(&mut self, plan: &Plan) -> Result<(), Diagnostic> {
        let kind = &plan.kind;
        self.state[kind] = plan.prior.clone();
        match plan.action {
            Action::None => return Ok(()),
            Action::Replace(_) => self.delete(kind)?,
            Action::Create | Action::Update => {}
        }

        // OpenTofu plans again, now that all values are known.
        let state = &mut self.state[kind];
        let last = self.applier.plan(kind, state, &plan.config)?;
        assert!(
            includes(&last.planned, &plan.planned),
            "{}\nbreaks the first plan {}",
            last.planned,
            plan.planned
        );
        self.applier.apply(kind, state, &last.planned, &last.config)
    }

    /// Applies a plan as with `ignore_changes`: the plan has read other values than the configuration has.
    pub(super) fn apply_ignoring(&mut self, plan: &Plan, config: &Value) -> Result<(), Diagnostic> {
        let kind = &plan.kind;
        self.state[kind] = plan.prior.clone();
        let config = self.applier.resources[kind].complete(config);
        self.applier
            .apply(kind, &mut self.state[kind], &plan.planned, &config)
    }

    /// Plans and applies a configuration, and asserts that the next plan is empty. Returns the action.
    #[track_caller]
    pub(super) fn converge(&mut self, kind: &str, config: &Value) -> Action {
        let plan = self.plan(kind, config).unwrap();
        self.apply(&plan).unwrap();
        let next = self.plan(kind, config).unwrap();
        assert_eq!(next.action, Action::None, "{next:?}");
        plan.action
    }

    pub(super) fn import(&mut self, kind: &str, id: &str) -> Result<(), Diagnostic> {
        self.state[kind] = self.planner.import(kind, id)?;
        Ok(())
    }

    /// Deletes a resource as the state has it, without a refresh.
    pub(super) fn delete(&mut self, kind: &str) -> Result<(), Diagnostic> {
        let state = &mut self.state[kind];
        self.applier.apply(kind, state, &Value::Null, &Value::Null)
    }
}
