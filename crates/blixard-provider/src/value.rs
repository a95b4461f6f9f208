//! Values of configurations, plans and states, and their encoding as MessagePack.

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use rmpv::ValueRef;

/// Depth to which the decoder follows nested values. It counts each level twice, and no schema has more than five.
const DEPTH_MAX: usize = 32;

/// Value of an attribute.
#[derive(Debug, Clone, PartialEq, Default)]
pub enum Value {
    /// The attribute is not set.
    #[default]
    Null,
    /// The value is known only after the apply.
    Unknown,
    /// A boolean, a number or a string.
    Plain(serde_json::Value),
    /// A list.
    List(Vec<Self>),
    /// A map or an object.
    Map(BTreeMap<String, Self>),
}

impl Value {
    /// Returns an attribute of an object. One that it lacks is null.
    pub fn get(&self, name: &str) -> &Self {
        match self {
            Self::Map(fields) => fields.get(name).unwrap_or(&Self::Null),
            _ => &Self::Null,
        }
    }

    /// Sets an attribute of an object.
    pub fn set(&mut self, name: &str, value: Self) {
        if let Self::Map(fields) = self {
            fields.insert(name.to_owned(), value);
        }
    }

    /// Returns the value as JSON, without the attributes that are null. Returns `None` if a part is unknown.
    pub fn to_json(&self) -> Option<serde_json::Value> {
        Some(match self {
            Self::Null => serde_json::Value::Null,
            Self::Unknown => return None,
            Self::Plain(value) => value.clone(),
            Self::List(items) => items.iter().map(Self::to_json).collect::<Option<_>>()?,
            Self::Map(fields) => {
                let set = fields.iter().filter(|(_, value)| **value != Self::Null);
                let set = set.map(|(name, value)| Some((name.clone(), value.to_json()?)));
                serde_json::Value::Object(set.collect::<Option<_>>()?)
            }
        })
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> anyhow::Result<Self> {
        let value = rmpv::decode::read_value_ref_with_max_depth(&mut bytes, DEPTH_MAX);
        Self::from_packed(value.context("decode a value")?)
    }

    fn from_packed(value: ValueRef<'_>) -> anyhow::Result<Self> {
        let text =
            |text: rmpv::Utf8StringRef<'_>| text.into_string().context("a string is not UTF-8");
        Ok(match value {
            ValueRef::Nil => Self::Null,
            // OpenTofu encodes an unknown value as a MessagePack extension. Its payload may constrain the value, and is
            // ignored.
            ValueRef::Ext(..) => Self::Unknown,
            ValueRef::Boolean(value) => Self::Plain(value.into()),
            ValueRef::Integer(number) => match number.as_i64() {
                Some(signed) => Self::Plain(signed.into()),
                None => Self::Plain(number.as_u64().into()),
            },
            ValueRef::F32(number) => Self::Plain(number.into()),
            ValueRef::F64(number) => Self::Plain(number.into()),
            ValueRef::String(value) => Self::Plain(text(value)?.into()),
            ValueRef::Array(items) => Self::List(
                items
                    .into_iter()
                    .map(Self::from_packed)
                    .collect::<Result<_, _>>()?,
            ),
            ValueRef::Map(entries) => {
                let mut fields = BTreeMap::new();
                for (name, value) in entries {
                    let ValueRef::String(name) = name else {
                        bail!("the key of a map is no string");
                    };
                    fields.insert(text(name)?, Self::from_packed(value)?);
                }
                Self::Map(fields)
            }
            ValueRef::Binary(_) => bail!("no attribute has binary data"),
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        rmpv::encode::write_value(&mut bytes, &self.packed())
            .expect("plain data always encodes into memory");
        bytes
    }

    fn packed(&self) -> rmpv::Value {
        match self {
            Self::Null => rmpv::Value::Nil,
            Self::Unknown => rmpv::Value::Ext(0, vec![0]),
            Self::Plain(value) => {
                let whole = value
                    .as_i64()
                    .map(rmpv::Value::from)
                    .or(value.as_u64().map(Into::into));
                let number = whole.or(value.as_f64().map(Into::into));
                let other = value
                    .as_str()
                    .map(Into::into)
                    .or(value.as_bool().map(Into::into));
                number.or(other).unwrap_or(rmpv::Value::Nil)
            }
            Self::List(items) => rmpv::Value::Array(items.iter().map(Self::packed).collect()),
            Self::Map(fields) => {
                let entries = fields
                    .iter()
                    .map(|(name, it)| (name.as_str().into(), it.packed()));
                rmpv::Value::Map(entries.collect())
            }
        }
    }
}

impl From<serde_json::Value> for Value {
    fn from(value: serde_json::Value) -> Self {
        match value {
            serde_json::Value::Null => Self::Null,
            serde_json::Value::Array(items) => {
                Self::List(items.into_iter().map(Self::from).collect())
            }
            serde_json::Value::Object(fields) => Self::Map(
                fields
                    .into_iter()
                    .map(|(name, it)| (name, it.into()))
                    .collect(),
            ),
            plain => Self::Plain(plain),
        }
    }
}
