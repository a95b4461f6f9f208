//! Schemas and values as OpenTofu sees them, and the rules by which it rejects the values of a provider.
//!
//! Values are JSON here, with [`UNKNOWN`] for those that only an apply gives.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::plugin::Message;

pub(super) const UNKNOWN: &str = "(known after apply)";

/// Attributes of a resource, or of an object in a resource.
#[derive(Debug, Default)]
pub(super) struct Schema(pub(super) BTreeMap<String, Attribute>);

#[derive(Debug)]
pub(super) struct Attribute {
    pub(super) value_type: Type,
    pub(super) is_required: bool,
    pub(super) is_optional: bool,
    pub(super) is_computed: bool,
    pub(super) is_sensitive: bool,
}

#[derive(Debug)]
pub(super) enum Type {
    String,
    Number,
    Bool,
    List(Box<Type>),
    Map(Box<Type>),
    Object(Schema),
}

impl Attribute {
    fn decode(message: &Message) -> Self {
        let nested = message.get(10);
        let object = Type::Object(Schema::decode(&nested.all(1)));
        let value_type = match nested.number(3) {
            0 => Type::parse(&message.text(2).parse::<Value>().unwrap()),
            1 => object,
            2 => Type::List(object.into()),
            4 => Type::Map(object.into()),
            other => panic!("unexpected nesting mode {other}"),
        };
        let attribute = Self {
            value_type,
            is_required: message.number(4) == 1,
            is_optional: message.number(5) == 1,
            is_computed: message.number(6) == 1,
            is_sensitive: message.number(7) == 1,
        };
        let may_be_omitted = attribute.is_optional || attribute.is_computed;
        assert_ne!(attribute.is_required, may_be_omitted, "{attribute:?}");
        attribute
    }
}

impl Type {
    fn parse(name: &Value) -> Self {
        match (name.as_str(), name[0].as_str()) {
            (Some("string"), _) => Self::String,
            (Some("number"), _) => Self::Number,
            (Some("bool"), _) => Self::Bool,
            (_, Some("list")) => Self::List(Self::parse(&name[1]).into()),
            (_, Some("map")) => Self::Map(Self::parse(&name[1]).into()),
            _ => panic!("unexpected type {name}"),
        }
    }

    fn admits(&self, value: &Value) -> bool {
        match (self, value) {
            _ if value.is_null() || value == UNKNOWN => true,
            (Self::String, Value::String(_))
            | (Self::Number, Value::Number(_))
            | (Self::Bool, Value::Bool(_)) => true,
            (Self::List(inner), Value::Array(items)) => items.iter().all(|item| inner.admits(item)),
            (Self::Map(inner), Value::Object(map)) => map.values().all(|item| inner.admits(item)),
            (Self::Object(schema), _) => schema.admits(value),
            _ => false,
        }
    }

    fn complete(&self, config: &Value) -> Value {
        match (self, config) {
            (Self::Object(schema), Value::Object(_)) => schema.complete(config),
            (Self::List(inner), Value::Array(items)) => {
                items.iter().map(|item| inner.complete(item)).collect()
            }
            _ => config.clone(),
        }
    }

    fn permits_plan(&self, prior: &Value, config: &Value, planned: &Value) -> bool {
        if planned == config || (planned == prior && !prior.is_null()) {
            return true;
        }
        match (self, config, planned) {
            (Self::Object(schema), Value::Object(_), Value::Object(_)) => {
                schema.permits_plan(prior, config, planned)
            }
            (Self::List(inner), Value::Array(items), Value::Array(planned))
                if matches!(**inner, Self::Object(_)) && items.len() == planned.len() =>
            {
                (0..items.len()).all(|at| inner.permits_plan(&prior[at], &items[at], &planned[at]))
            }
            _ => false,
        }
    }
}

impl Schema {
    pub(super) fn decode(attributes: &[Message]) -> Self {
        let mut schema = Self::default();
        for message in attributes {
            let name = message.text(1);
            let earlier = schema.0.insert(name.clone(), Attribute::decode(message));
            assert!(earlier.is_none(), "two attributes are named {name}");
        }
        schema
    }

    /// Adds a block that a configuration may have once.
    pub(super) fn add_block(&mut self, name: String, content: Self) {
        let block = Attribute {
            value_type: Type::Object(content),
            is_required: false,
            is_optional: true,
            is_computed: false,
            is_sensitive: false,
        };
        self.0.insert(name, block);
    }

    /// Returns true if an object has exactly these attributes, each with its type.
    pub(super) fn admits(&self, value: &Value) -> bool {
        let Value::Object(fields) = value else {
            return value.is_null();
        };
        let mut attributes = self.0.iter();
        fields.len() == self.0.len()
            && attributes.all(|(name, attribute)| {
                fields.contains_key(name) && attribute.value_type.admits(&value[name])
            })
    }

    /// Checks a configuration, and adds the attributes that it omits as null.
    pub(super) fn complete(&self, config: &Value) -> Value {
        let mut complete = config.clone();
        for (name, attribute) in &self.0 {
            if config[name].is_null() {
                assert!(!attribute.is_required, "{config} lacks {name}");
            } else {
                let is_argument = attribute.is_required || attribute.is_optional;
                assert!(is_argument, "{name} is read-only");
            }
            complete[name] = attribute.value_type.complete(&config[name]);
        }
        assert!(self.admits(&complete), "the schema rejects {config}");
        complete
    }

    /// Returns true if each planned attribute has its configured or its stored value, or is the provider's to choose.
    pub(super) fn permits_plan(&self, prior: &Value, config: &Value, planned: &Value) -> bool {
        self.0.iter().all(|(name, attribute)| {
            if config[name].is_null() {
                return attribute.is_computed || planned[name].is_null();
            }
            let value_type = &attribute.value_type;
            value_type.permits_plan(&prior[name], &config[name], &planned[name])
        })
    }
}

/// Returns true if `actual` has each known value of `expected`. Its objects may have further fields.
pub(super) fn includes(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        _ if expected == UNKNOWN => true,
        (Value::Object(_), Value::Object(fields)) => fields
            .iter()
            .all(|(name, field)| includes(&actual[name], field)),
        (Value::Array(items), Value::Array(expected)) if items.len() == expected.len() => {
            (0..items.len()).all(|at| includes(&items[at], &expected[at]))
        }
        _ => actual == expected,
    }
}

/// Returns the message `DynamicValue` for a value.
pub(super) fn encode(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, &pack(value)).unwrap();
    Message::default().with(1, bytes).0
}

/// Returns the value of such a message.
pub(super) fn decode(message: &Message) -> Value {
    unpack(rmpv::decode::read_value(&mut message.get(1).0.as_slice()).unwrap())
}

fn pack(value: &Value) -> rmpv::Value {
    match value {
        Value::Null => rmpv::Value::Nil,
        Value::Bool(flag) => (*flag).into(),
        Value::Number(number) => match number.as_i64() {
            Some(integer) => integer.into(),
            None => number.as_f64().unwrap().into(),
        },
        Value::String(text) if text == UNKNOWN => rmpv::Value::Ext(0, vec![0]),
        Value::String(text) => text.as_str().into(),
        Value::Array(items) => rmpv::Value::Array(items.iter().map(pack).collect()),
        Value::Object(fields) => {
            let fields = fields.iter();
            let fields = fields.map(|(name, field)| (name.as_str().into(), pack(field)));
            rmpv::Value::Map(fields.collect())
        }
    }
}

fn unpack(value: rmpv::Value) -> Value {
    match value {
        rmpv::Value::Nil => Value::Null,
        rmpv::Value::Boolean(flag) => json!(flag),
        rmpv::Value::Integer(number) => json!(number.as_i64().unwrap()),
        rmpv::Value::Ext(0, _) => json!(UNKNOWN),
        rmpv::Value::String(text) => json!(text.as_str().unwrap()),
        rmpv::Value::Array(items) => items.into_iter().map(unpack).collect(),
        rmpv::Value::Map(fields) => fields
            .into_iter()
            .map(|(name, field)| (name.as_str().unwrap().to_owned(), unpack(field)))
            .collect(),
        other => panic!("no attribute has the value {other}"),
    }
}
