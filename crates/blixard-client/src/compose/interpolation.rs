//! Replaces `$NAME`, `${NAME}` and the forms with a default, a replacement or an error, as Compose defines them.

use super::findings::{Translated, quoted};
use super::reader::Reader;
use super::tree::{Node, Value};

/// Most expressions inside each other, as in `${A:-${B:-c}}`.
const DEPTH_MAX: usize = 16;
/// Longest text after the replacement. It is twice the limit for all variables of a container.
const TEXT_BYTES_MAX: usize = 128 << 10;

/// Reason why a text cannot be expanded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ExpansionError {
    #[error("a `${{...}}` is malformed; write `$$` for a plain `$`")]
    Malformed,
    #[error("the variable {name} needs a value{message}")]
    Required { name: String, message: String },
    #[error("variables are nested more than {DEPTH_MAX} deep")]
    TooDeep,
    #[error("with its variables, the value is longer than {} KiB", TEXT_BYTES_MAX >> 10)]
    TooLong,
}

/// A text after the replacement.
#[derive(Debug, Default)]
pub(super) struct Expansion {
    pub(super) text: String,
    /// True if a variable has given a part of the text.
    pub(super) has_variable: bool,
    /// Variables that are not set and have no default. Each has counted as empty.
    pub(super) unset: Vec<String>,
}

/// Returns the value of a variable.
pub(super) type Lookup<'a> = &'a dyn Fn(&str) -> Option<&'a String>;

pub(super) fn expand(text: &str, lookup: Lookup<'_>) -> Result<Expansion, ExpansionError> {
    let mut expansion = Expansion::default();
    expansion.add_template(text, lookup, 0)?;
    Ok(expansion)
}

impl Expansion {
    fn add_template(
        &mut self,
        mut rest: &str,
        lookup: Lookup<'_>,
        depth: usize,
    ) -> Result<(), ExpansionError> {
        if depth > DEPTH_MAX {
            return Err(ExpansionError::TooDeep);
        }
        while let Some((before, after)) = rest.split_once('$') {
            self.add(before)?;
            if let Some(braced) = after.strip_prefix('{') {
                let end = closing_brace(braced).ok_or(ExpansionError::Malformed)?;
                self.add_expression(&braced[..end], lookup, depth)?;
                rest = &braced[end + 1..];
                continue;
            }

            let (name, after_name) = split_name(after);
            if name.is_empty() {
                // `$$` is one `$`, and a `$` before anything else is plain text.
                self.add("$")?;
                rest = after.strip_prefix('$').unwrap_or(after);
            } else {
                self.add_variable(name, lookup(name))?;
                rest = after_name;
            }
        }
        self.add(rest)
    }

    /// Adds the value of the text between `${` and `}`.
    fn add_expression(
        &mut self,
        expression: &str,
        lookup: Lookup<'_>,
        depth: usize,
    ) -> Result<(), ExpansionError> {
        let (name, rest) = split_name(expression);
        if name.is_empty() {
            return Err(ExpansionError::Malformed);
        }
        let value = lookup(name);
        if rest.is_empty() {
            return self.add_variable(name, value);
        }

        // With a colon, an empty variable counts as not set.
        let (rest, is_set) = match rest.strip_prefix(':') {
            Some(rest) => (rest, value.is_some_and(|value| !value.is_empty())),
            None => (rest, value.is_some()),
        };
        match (rest.split_at_checked(1), is_set) {
            (Some(("-" | "?", _)), true) => self.add_variable(name, value),
            (Some(("-", operand)), false) | (Some(("+", operand)), true) => {
                self.add_template(operand, lookup, depth + 1)
            }
            (Some(("+", _)), false) => Ok(()),
            (Some(("?", message)), false) => Err(ExpansionError::Required {
                name: quoted(name),
                message: match message {
                    "" => String::new(),
                    message => format!(": {}", quoted(message)),
                },
            }),
            _ => Err(ExpansionError::Malformed),
        }
    }

    fn add_variable(&mut self, name: &str, value: Option<&String>) -> Result<(), ExpansionError> {
        let Some(value) = value else {
            self.unset.push(name.to_owned());
            return Ok(());
        };
        self.has_variable = true;
        self.add(value)
    }

    fn add(&mut self, text: &str) -> Result<(), ExpansionError> {
        if self.text.len() + text.len() > TEXT_BYTES_MAX {
            return Err(ExpansionError::TooLong);
        }
        self.text += text;
        Ok(())
    }
}

/// Splits a text after the name of a variable, which is empty if the text begins with none.
fn split_name(text: &str) -> (&str, &str) {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return ("", text);
    }
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    text.split_at(end.unwrap_or(text.len()))
}

/// Finds the brace that ends an expression. If the braces in a default are not balanced, that is the last one.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 0_usize;
    for (index, byte) in text.bytes().enumerate() {
        match byte {
            b'{' => open += 1,
            b'}' if open == 0 => return Some(index),
            b'}' => open -= 1,
            _ => {}
        }
    }
    text.rfind('}')
}

/// Replaces the variables in all values of a tree. Keys stay as they are. A refused value becomes null, so that it
/// causes no second refusal.
pub(super) fn interpolate(reader: &mut Reader<'_>, node: &mut Node) {
    match &mut node.value {
        Value::Null => {}
        Value::List(items) => {
            for item in items.iter_mut() {
                interpolate(reader, item);
            }
        }
        Value::Mapping(entries) => {
            for entry in entries.values_mut() {
                interpolate(reader, entry);
            }
        }
        Value::Text(_) => {
            if let Err(refusal) = interpolate_text(reader, node) {
                reader.findings.refuse(refusal);
                node.value = Value::Null;
                node.has_variable = true;
            }
        }
    }
}

fn interpolate_text(reader: &mut Reader<'_>, node: &mut Node) -> Translated {
    let text = node.text()?;
    if !text.contains('$') {
        return Ok(());
    }
    let variables = &reader.variables;
    let expanded = expand(text, &|name| variables.get(name));
    let expansion = expanded.map_err(|error| node.finding(error))?;
    reader.budget.spend(expansion.text.len(), &node.position)?;

    for name in &expansion.unset {
        let name = quoted(name);
        let note = format!("the variable {name} is not set, and counts as empty");
        reader.findings.note(node.finding(note));
    }
    node.value = Value::Text(expansion.text);
    node.has_variable = expansion.has_variable;
    Ok(())
}
