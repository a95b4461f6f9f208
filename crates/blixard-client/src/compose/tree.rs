//! The content of a Compose file as a tree, in which each value knows its line.

use std::collections::BTreeMap;
use std::str::FromStr;

use super::findings::{Finding, Position, Translated, quoted};

/// Estimates of the memory that a value takes without its text, and that a mapping takes in addition.
pub(super) const NODE_BYTES: usize = 256;
const MAPPING_BYTES: usize = 1280;

pub(super) type Mapping = BTreeMap<String, Node>;

/// Content of a node. Numbers and booleans are text, because a variable can stand for each of them.
#[derive(Debug, Clone)]
pub(super) enum Value {
    Null,
    Text(String),
    List(Vec<Node>),
    Mapping(Mapping),
}

/// Effect of a value on the value that an earlier file has for the same key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MergeRule {
    Merge,
    /// The tag `!override`: the value replaces the earlier one.
    Override,
    /// The tag `!reset`: the key is removed.
    Reset,
}

/// A value of a file.
#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) value: Value,
    /// Line of the value, or of its key in a mapping.
    pub(super) position: Position,
    pub(super) merge_rule: MergeRule,
    /// True if a variable has given a part of the text.
    pub(super) has_variable: bool,
}

impl Node {
    pub(super) fn new(value: Value, position: Position) -> Self {
        Self {
            value,
            position,
            merge_rule: MergeRule::Merge,
            has_variable: false,
        }
    }

    /// Returns a node for a part of this node's text.
    pub(super) fn part(&self, value: Value) -> Self {
        Self {
            has_variable: self.has_variable,
            ..Self::new(value, self.position.clone())
        }
    }

    pub(super) fn is_null(&self) -> bool {
        matches!(self.value, Value::Null)
    }

    pub(super) fn finding(&self, text: impl ToString) -> Finding {
        self.position.finding(text)
    }

    /// Returns the text for a message, unless it may have a secret.
    pub(super) fn shown(&self) -> String {
        match &self.value {
            Value::Text(text) if !self.has_variable => quoted(text),
            _ => "the value".to_owned(),
        }
    }

    pub(super) fn is_not(&self, expected: &str) -> Finding {
        self.finding(format!("{} is not {expected}", self.shown()))
    }

    /// Refuses the key of this value as unknown.
    pub(super) fn unknown_key(&self, key: &str, parent: &str) -> Finding {
        self.finding(format!("Blixard knows no key {} in {parent}", quoted(key)))
    }

    /// Returns the note that the key of this value has no effect.
    pub(super) fn ignored(&self, key: &str, reason: &str) -> Finding {
        self.finding(format!("`{key}` is ignored: {reason}"))
    }

    /// Refuses the key of this value, although Docker knows it.
    pub(super) fn unsupported(&self, key: &str, reason: &str) -> Finding {
        self.finding(format!("`{key}` is not supported: {reason}"))
    }

    pub(super) fn text(&self) -> Translated<&str> {
        match &self.value {
            Value::Text(text) => Ok(text),
            _ => Err(self.finding("expected a single value")),
        }
    }

    /// Parses the text. The parser's own error is dropped, because it may quote the text.
    pub(super) fn parse<T: FromStr>(&self, expected: &str) -> Translated<T> {
        self.text()?.parse().map_err(|_| self.is_not(expected))
    }

    pub(super) fn boolean(&self) -> Translated<bool> {
        match self.text()?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Ok(true),
            "false" | "no" | "n" | "off" => Ok(false),
            _ => Err(self.is_not("true or false")),
        }
    }

    /// Returns the items of a list. A key without a value has none.
    pub(super) fn items(&self) -> Translated<&[Self]> {
        match &self.value {
            Value::List(items) => Ok(items),
            Value::Null => Ok(&[]),
            _ => Err(self.finding("expected a list")),
        }
    }

    pub(super) fn texts(&self) -> Translated<Vec<String>> {
        let items = self.items()?.iter();
        items.map(|item| Ok(item.text()?.to_owned())).collect()
    }

    /// Returns the entries of a mapping. A key without a value has none.
    pub(super) fn entries(&self) -> Translated<&Mapping> {
        static EMPTY: Mapping = Mapping::new();
        match &self.value {
            Value::Mapping(entries) => Ok(entries),
            Value::Null => Ok(&EMPTY),
            _ => Err(self.finding("expected entries of the form `key: value`")),
        }
    }

    /// Returns the entries whose keys the specification defines: those with a value, and without the prefix `x-`.
    pub(super) fn fields(&self) -> Translated<impl Iterator<Item = (&str, &Self)>> {
        let entries = self.entries()?.iter();
        Ok(entries
            .filter(|(key, node)| !key.starts_with("x-") && !node.is_null())
            .map(|(key, node)| (key.as_str(), node)))
    }

    /// Returns the value of a key, unless it is missing or null.
    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        let entries = self.entries().ok()?;
        entries.get(key).filter(|node| !node.is_null())
    }

    pub(super) fn require(&self, key: &str) -> Translated<&Self> {
        self.entries()?;
        self.get(key)
            .ok_or_else(|| self.finding(format!("the key `{key}` is missing")))
    }

    pub(super) fn mapping_mut(&mut self) -> Option<&mut Mapping> {
        match &mut self.value {
            Value::Mapping(entries) => Some(entries),
            _ => None,
        }
    }

    /// Returns true if a variable has given a part of any text in the tree.
    pub(super) fn uses_variables(&self) -> bool {
        match &self.value {
            Value::List(items) => items.iter().any(Self::uses_variables),
            Value::Mapping(entries) => entries.values().any(Self::uses_variables),
            _ => self.has_variable,
        }
    }

    /// Estimates the memory that a copy of the tree takes.
    pub(super) fn bytes(&self) -> usize {
        let content = match &self.value {
            Value::Null => 0,
            Value::Text(text) => text.len(),
            Value::List(items) => items.iter().map(Self::bytes).sum(),
            Value::Mapping(entries) => {
                let sizes = entries.iter().map(|(key, node)| key.len() + node.bytes());
                MAPPING_BYTES + sizes.sum::<usize>()
            }
        };
        NODE_BYTES + content
    }

    /// Returns the number of lists and mappings that enclose the deepest value.
    pub(super) fn depth(&self) -> usize {
        let deepest = match &self.value {
            Value::List(items) => items.iter().map(Self::depth).max(),
            Value::Mapping(entries) => entries.values().map(Self::depth).max(),
            _ => return 0,
        };
        1 + deepest.unwrap_or(0)
    }
}
