//! Schemas of resources. They are derived from JSON schemas, so that a new property of a type needs no code here.

use std::collections::BTreeMap;

use serde_json::json;

use crate::{Value, messages};

/// Schemas of all that a provider has.
#[derive(Debug, Clone, Default)]
pub struct Schemas {
    /// Settings of the provider itself.
    pub provider: Vec<Attribute>,
    /// Resources by their names.
    pub resources: BTreeMap<String, Vec<Attribute>>,
    /// Data sources by their names.
    pub data_sources: BTreeMap<String, Vec<Attribute>>,
}

/// Attribute of a resource, or of an object in it.
#[derive(Debug, Clone)]
pub struct Attribute {
    /// Its name.
    pub name: String,
    /// Its meaning, for people.
    pub description: String,
    /// Its type.
    pub shape: Shape,
    /// Side that sets it.
    pub mode: Mode,
    /// Value that is filled in when a value from the provider omits this attribute.
    pub default: Value,
    /// True to hide it in plans.
    pub is_sensitive: bool,
}

/// Side that sets an attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The user.
    Required,
    /// The user, or else the provider.
    Optional,
    /// The provider.
    Computed,
}

/// Type of an attribute.
#[derive(Debug, Clone)]
pub enum Shape {
    /// A type without attributes of its own, as OpenTofu writes it, such as `["list", "string"]`.
    Plain(serde_json::Value),
    /// An object.
    Object(Vec<Attribute>),
    /// A list of objects.
    Objects(Vec<Attribute>),
    /// A map from texts to objects.
    ObjectMap(Vec<Attribute>),
}

/// Returns the part of a JSON schema that describes the values other than null.
fn without_null(schema: &serde_json::Value) -> &serde_json::Value {
    let choices = ["anyOf", "oneOf", "allOf"]
        .iter()
        .find_map(|key| schema[key].as_array());
    let first = choices.and_then(|all| all.iter().find(|choice| choice["type"] != "null"));
    match first {
        Some(first) if schema["type"].is_null() => without_null(first),
        _ => schema,
    }
}

impl Shape {
    fn of(schema: &serde_json::Value) -> Self {
        let schema = without_null(schema);
        let types = schema["type"].as_array();
        let first = types.and_then(|all| all.iter().find(|name| *name != "null"));
        match first.unwrap_or(&schema["type"]).as_str() {
            Some("boolean") => Self::Plain("bool".into()),
            Some("integer" | "number") => Self::Plain("number".into()),
            Some("object") if schema["properties"].is_object() => {
                Self::Object(Attribute::all_of(schema))
            }
            Some("object") => match Self::of(&schema["additionalProperties"]) {
                Self::Plain(item) => Self::Plain(json!(["map", item])),
                objects => Self::ObjectMap(objects.attributes().to_vec()),
            },
            Some("array") => match Self::of(&schema["items"]) {
                Self::Plain(item) => Self::Plain(json!(["list", item])),
                objects => Self::Objects(objects.attributes().to_vec()),
            },
            _ => Self::Plain("string".into()),
        }
    }

    /// Returns the attributes of an object, or of each object of a list or a map.
    pub fn attributes(&self) -> &[Attribute] {
        match self {
            Self::Plain(_) => &[],
            Self::Object(inner) | Self::Objects(inner) | Self::ObjectMap(inner) => inner,
        }
    }
}

impl Attribute {
    /// Returns the attributes for the properties of a JSON schema without references.
    pub fn all_of(schema: &serde_json::Value) -> Vec<Self> {
        let required = schema["required"].as_array();
        let attribute = |(name, property): (&String, &serde_json::Value)| {
            let is_required = required.is_some_and(|all| all.iter().any(|listed| listed == name));
            Self {
                name: name.clone(),
                description: property["description"]
                    .as_str()
                    .unwrap_or_default()
                    .to_owned(),
                shape: Shape::of(property),
                mode: if is_required {
                    Mode::Required
                } else {
                    Mode::Optional
                },
                default: property["default"].clone().into(),
                is_sensitive: false,
            }
        };
        let properties = schema["properties"].as_object().into_iter().flatten();
        properties.map(attribute).collect()
    }

    /// Changes this attribute, and all within it.
    pub fn change_all(&mut self, change: &impl Fn(&mut Self)) {
        change(self);
        if let Shape::Object(inner) | Shape::Objects(inner) | Shape::ObjectMap(inner) =
            &mut self.shape
        {
            inner
                .iter_mut()
                .for_each(|attribute| attribute.change_all(change));
        }
    }

    fn message(&self) -> messages::Attribute {
        let nested = |nesting| messages::Object {
            attributes: self.shape.attributes().iter().map(Self::message).collect(),
            nesting,
        };
        let (plain_type, nested_type) = match &self.shape {
            Shape::Plain(plain) => (plain.to_string().into_bytes(), None),
            Shape::Object(_) => (Vec::new(), Some(nested(messages::NESTING_SINGLE))),
            Shape::Objects(_) => (Vec::new(), Some(nested(messages::NESTING_LIST))),
            Shape::ObjectMap(_) => (Vec::new(), Some(nested(messages::NESTING_MAP))),
        };
        messages::Attribute {
            name: self.name.clone(),
            plain_type,
            nested_type,
            description: self.description.clone(),
            required: self.mode == Mode::Required,
            optional: self.mode == Mode::Optional,
            computed: self.mode != Mode::Required,
            sensitive: self.is_sensitive,
        }
    }
}

impl Value {
    /// Returns an object with exactly these attributes, at each depth. `missing` gives the value of one that it lacks.
    #[must_use]
    pub fn with_attributes(
        &self,
        attributes: &[Attribute],
        missing: fn(&Attribute) -> Self,
    ) -> Self {
        let Self::Map(fields) = self else {
            return self.clone();
        };
        let field = |attribute: &Attribute| {
            let value = fields.get(&attribute.name).cloned();
            let value = match (
                &attribute.shape,
                value.unwrap_or_else(|| missing(attribute)),
            ) {
                (Shape::Object(inner), value) => value.with_attributes(inner, missing),
                (Shape::Objects(inner), Self::List(items)) => Self::List(
                    items
                        .iter()
                        .map(|element| element.with_attributes(inner, missing))
                        .collect(),
                ),
                (Shape::ObjectMap(inner), Self::Map(mut entries)) => {
                    for entry in entries.values_mut() {
                        *entry = entry.with_attributes(inner, missing);
                    }
                    Self::Map(entries)
                }
                (_, value) => value,
            };
            (attribute.name.clone(), value)
        };
        Self::Map(attributes.iter().map(field).collect())
    }
}

/// Returns the schema of a resource. By a convention of all providers, `timeouts` is a block, written without `=`.
fn block_of(attributes: &[Attribute]) -> messages::Block {
    let mut block = messages::Block::default();
    for attribute in attributes {
        if attribute.name != "timeouts" {
            block.attributes.push(attribute.message());
            continue;
        }
        let mut limits = block_of(attribute.shape.attributes());
        for limit in &mut limits.attributes {
            limit.computed = false;
        }
        block.blocks.push(messages::NestedBlock {
            name: attribute.name.clone(),
            block: Some(limits),
            nesting: messages::NESTING_SINGLE,
        });
    }
    block
}

impl Schemas {
    pub(crate) fn message(&self) -> messages::SchemaResponse {
        let schema = |attributes: &Vec<Attribute>| messages::Schema {
            block: Some(block_of(attributes)),
        };
        let by_name = |all: &BTreeMap<String, _>| {
            all.iter()
                .map(|(name, attributes)| (name.clone(), schema(attributes)))
                .collect()
        };
        messages::SchemaResponse {
            provider: Some(schema(&self.provider)),
            resources: by_name(&self.resources),
            data_sources: by_name(&self.data_sources),
            capabilities: Some(messages::Capabilities {
                plans_deletions: true,
            }),
        }
    }
}
