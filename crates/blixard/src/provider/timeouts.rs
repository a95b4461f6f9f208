//! The block `timeouts`, which each resource has.

use std::time::Duration;

use anyhow::Context;
use blixard_provider::{Attribute, Mode, Shape, Value};
use schemars::JsonSchema;

use super::resources::attributes_of;
use crate::failure::Failure;
use crate::support::values;

pub(super) const NAME: &str = "timeouts";

/// Time limits of the steps of an apply.
#[derive(JsonSchema, serde::Serialize)]
struct Timeouts {
    /// Time limit of the creation, such as `30m`.
    create: Option<String>,
    /// Time limit of a change.
    update: Option<String>,
    /// Time limit of the deletion.
    delete: Option<String>,
}

pub(super) fn attribute() -> Attribute {
    Attribute {
        name: NAME.to_owned(),
        description: "Time limits of the steps of an apply.".to_owned(),
        shape: Shape::Object(attributes_of::<Timeouts>()),
        mode: Mode::Optional,
        default: Value::Null,
        is_sensitive: false,
    }
}

/// Returns the time limit that a configuration or state has for a step.
pub(super) fn limit_of(resource: &Value, step: &str) -> anyhow::Result<Option<Duration>> {
    let Value::Plain(serde_json::Value::String(text)) = resource.get(NAME).get(step) else {
        return Ok(None);
    };
    let limit = values::duration(text).map_err(Failure::usage);
    limit.map(Some).with_context(|| format!("{NAME}.{step}"))
}

/// Checks each time limit of a configuration.
pub(super) fn check(config: &Value) -> anyhow::Result<()> {
    for step in ["create", "update", "delete"] {
        limit_of(config, step)?;
    }
    Ok(())
}
