//! Combines the values of configurations, plans and states.

use blixard_provider::{Attribute, Mode, Shape, Value};

use super::resources::Json;
use super::timeouts;

/// Returns the configuration, with the attributes that it leaves out taken from `others`.
pub(super) fn merge(attributes: &[Attribute], config: &Value, others: &Value) -> Value {
    let Value::Map(_) = config else {
        return config.clone();
    };
    let field = |attribute: &Attribute| {
        let other = part_of(others, &attribute.name);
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
            (Shape::ObjectMap(inner), Value::Map(entries)) => {
                let mut merged = entries.clone();
                for (key, entry) in &mut merged {
                    *entry = merge(inner, entry, part_of(other, key));
                }
                Value::Map(merged)
            }
            (_, value) => value.clone(),
        };
        (attribute.name.clone(), value)
    };
    Value::Map(attributes.iter().map(field).collect())
}

/// Returns an attribute of an object, or an entry of a map. Each part of an unknown value is unknown.
fn part_of<'a>(value: &'a Value, name: &str) -> &'a Value {
    match value {
        Value::Unknown => value,
        _ => value.get(name),
    }
}

/// Returns a plan with its unknown values taken from the result.
pub(super) fn resolve(planned: &Value, result: &Value) -> Value {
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

/// Returns the names of the attributes that only the provider sets.
pub(super) fn computed_names(attributes: &[Attribute]) -> impl Iterator<Item = &str> {
    let computed = attributes
        .iter()
        .filter(|attribute| attribute.mode == Mode::Computed);
    computed.map(|attribute| attribute.name.as_str())
}

/// Returns a value in which each unknown part has its stored value, or is left out.
pub(super) fn with_stand_ins(value: &Value, stored: &Value) -> Value {
    match value {
        Value::Unknown => stored.clone(),
        Value::Map(fields) => {
            let mut known = fields.clone();
            for (name, field) in &mut known {
                *field = with_stand_ins(field, stored.get(name));
            }
            Value::Map(known)
        }
        Value::List(items) => {
            let known = items.iter().filter(|item| **item != Value::Unknown);
            Value::List(
                known
                    .map(|item| with_stand_ins(item, &Value::Null))
                    .collect(),
            )
        }
        Value::Null | Value::Plain(_) => value.clone(),
    }
}

/// Returns what a write gets of a configuration or plan: the known attributes that users set.
pub(super) fn arguments(attributes: &[Attribute], value: &Value) -> Json {
    let mut known = with_stand_ins(value, &Value::Null);
    for name in computed_names(attributes).chain([timeouts::NAME]) {
        known.set(name, Value::Null);
    }
    known.to_json().unwrap_or_default()
}

/// Returns a state as JSON, or `None` for a resource that does not exist yet.
pub(super) fn stored(prior: &Value) -> Option<Json> {
    prior.to_json().filter(|state| !state.is_null())
}
