//! Reads YAML into a tree. It expands aliases and the merge key `<<`, within the limits of depth and memory.

use std::collections::BTreeMap;

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

use super::findings::{Position, Translated, quoted};
use super::reader::{Budget, FILE_BYTES_MAX};
use super::tree::{Mapping, MergeRule, Node, Value};

/// Most lists and mappings around a value. The deepest keys of the specification have eight.
const DEPTH_MAX: usize = 32;
const MERGE_KEY: &str = "<<";
/// Floats that Docker prints without an exponent.
const PLAIN_FLOATS: std::ops::Range<f64> = 1e-4..1e21;

/// Returns true if the top level of a text has a key that only Compose files have.
pub(crate) fn has_services(text: &str) -> bool {
    const KEYS: [&str; 2] = ["services", "include"];
    // This spares most large files of VMs a second pass of the parser.
    if !KEYS.iter().any(|key| text.contains(key)) {
        return false;
    }

    let mut depth = 0_usize;
    let mut is_key = true;
    for (event, _) in Parser::new_from_str(text).map_while(Result::ok) {
        match &event {
            Event::MappingStart { .. } | Event::SequenceStart { .. } => {
                depth += 1;
                continue;
            }
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => depth = depth.saturating_sub(1),
            Event::Scalar { value, .. }
                if depth == 1 && is_key && KEYS.contains(&value.as_ref()) =>
            {
                return true;
            }
            Event::Scalar { .. } | Event::Alias { .. } => {}
            _ => continue,
        }
        if depth == 1 {
            is_key = !is_key;
        }
    }
    false
}

/// Returns the documents of a file that are not empty.
pub(super) fn parse(text: &str, start: &Position, budget: &mut Budget) -> Translated<Vec<Node>> {
    if text.len() > FILE_BYTES_MAX {
        let mib = FILE_BYTES_MAX >> 20;
        return Err(start.finding(format!("the file is larger than {mib} MiB")));
    }
    let mut builder = Builder {
        budget,
        open: Vec::new(),
        anchors: BTreeMap::new(),
        documents: Vec::new(),
    };
    for item in Parser::new_from_str(text) {
        let (event, span) = item.map_err(|error| {
            let reason = format!("this is not valid YAML: {}", quoted(&error.info()));
            start.at_line(error.marker().line()).finding(reason)
        })?;
        builder.take(&event, start.at_line(span.start.line()))?;
    }
    builder.documents.retain(|document| !document.is_null());
    Ok(builder.documents)
}

/// A list or mapping whose end has not come yet.
struct Collection {
    node: Node,
    anchor: usize,
    /// Key whose value comes next, with its line.
    key: Option<(String, Position)>,
    /// Entries from `<<`. The mapping's own keys replace them, wherever those stand.
    inherited: Mapping,
}

struct Builder<'a> {
    budget: &'a mut Budget,
    open: Vec<Collection>,
    anchors: BTreeMap<usize, Node>,
    documents: Vec<Node>,
}

impl Builder<'_> {
    fn take(&mut self, event: &Event<'_>, position: Position) -> Translated {
        let (value, anchor) = match event {
            Event::Scalar {
                value,
                style,
                anchor_id,
                ..
            } => {
                let is_text = event
                    .tag()
                    .is_some_and(|tag| tag.core_suffix() == Some("str"));
                let is_plain = matches!(style, ScalarStyle::Plain { .. });
                if is_plain && !is_text && !self.expects_key() {
                    (plain_value(value), *anchor_id)
                } else {
                    (Value::Text(value.to_string()), *anchor_id)
                }
            }
            Event::SequenceStart { anchor_id, .. } => (Value::List(Vec::new()), *anchor_id),
            Event::MappingStart { anchor_id, .. } => (Value::Mapping(Mapping::new()), *anchor_id),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => return self.close(),
            Event::Alias { anchor_id, .. } => return self.repeat(*anchor_id, position),
            _ => return Ok(()),
        };

        let mut node = Node::new(value, position);
        node.merge_rule = merge_rule(event, &node.position)?;
        self.reserve(node.bytes(), node.depth(), &node.position)?;
        if node.depth() == 0 {
            return self.add(node, anchor);
        }
        self.open.push(Collection {
            node,
            anchor,
            key: None,
            inherited: Mapping::new(),
        });
        Ok(())
    }

    fn expects_key(&self) -> bool {
        self.open.last().is_some_and(|collection| {
            matches!(collection.node.value, Value::Mapping(_)) && collection.key.is_none()
        })
    }

    fn reserve(&mut self, bytes: usize, depth: usize, position: &Position) -> Translated {
        if self.open.len() + depth > DEPTH_MAX {
            return Err(position.finding(format!("values are nested more than {DEPTH_MAX} deep")));
        }
        self.budget.spend(bytes, position)
    }

    fn repeat(&mut self, anchor: usize, position: Position) -> Translated {
        let Some(anchored) = self.anchors.get(&anchor) else {
            return Err(position.finding("an alias stands inside its own anchor"));
        };
        self.reserve(anchored.bytes(), anchored.depth(), &position)?;
        self.add(self.anchors[&anchor].clone(), 0)
    }

    fn close(&mut self) -> Translated {
        let Some(mut collection) = self.open.pop() else {
            return Ok(());
        };
        if let Some(entries) = collection.node.mapping_mut() {
            for (key, node) in collection.inherited {
                entries.entry(key).or_insert(node);
            }
        }
        self.add(collection.node, collection.anchor)
    }

    /// Adds a complete value to the innermost open collection. The anchor 0 stands for none.
    fn add(&mut self, mut node: Node, anchor: usize) -> Translated {
        if anchor != 0 {
            self.budget.spend(node.bytes(), &node.position)?;
            self.anchors.insert(anchor, node.clone());
        }
        let Some(parent) = self.open.last_mut() else {
            self.documents.push(node);
            return Ok(());
        };

        match (&mut parent.node.value, parent.key.take()) {
            (Value::List(items), _) => items.push(node),
            (_, Some((key, _))) if key == MERGE_KEY => inherit(&mut parent.inherited, node)?,
            (Value::Mapping(entries), Some((key, position))) => {
                if entries.contains_key(&key) {
                    return Err(position.finding(format!("the key {} appears twice", quoted(&key))));
                }
                node.position = position;
                entries.insert(key, node);
            }
            _ => parent.key = Some((node.text()?.to_owned(), node.position)),
        }
        Ok(())
    }
}

/// Adds the value of `<<`, which is a mapping or a list of mappings. The first mapping with a key wins.
fn inherit(inherited: &mut Mapping, node: Node) -> Translated {
    let sources = match node.value {
        Value::List(items) => items,
        _ => vec![node],
    };
    for source in sources {
        let Value::Mapping(entries) = source.value else {
            return Err(source.position.finding("`<<` takes only mappings"));
        };
        for (key, node) in entries {
            inherited.entry(key).or_insert(node);
        }
    }
    Ok(())
}

fn merge_rule(event: &Event<'_>, position: &Position) -> Translated<MergeRule> {
    let Some(tag) = event.tag() else {
        return Ok(MergeRule::Merge);
    };
    match (tag.original().as_str(), tag.core_suffix()) {
        ("!reset", _) => Ok(MergeRule::Reset),
        ("!override", _) => Ok(MergeRule::Override),
        (_, Some("bool" | "float" | "int" | "map" | "merge" | "null" | "seq" | "str")) => {
            Ok(MergeRule::Merge)
        }
        (other, _) => Err(position.finding(format!("the tag {} is unknown", quoted(other)))),
    }
}

/// Reads a value without quotes. Docker gives a workload the value of a number or boolean, not its spelling.
fn plain_value(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "True" | "TRUE" | "False" | "FALSE" => Value::Text(text.to_ascii_lowercase()),
        _ => Value::Text(number(text).unwrap_or_else(|| text.to_owned())),
    }
}

fn number(text: &str) -> Option<String> {
    if !text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) {
        return None;
    }
    let text = text.replace('_', "");
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let (digits, radix) = match unsigned.split_at_checked(2) {
        Some(("0x" | "0X", digits)) => (digits, 16),
        Some(("0o" | "0O", digits)) => (digits, 8),
        Some(("0b" | "0B", digits)) => (digits, 2),
        _ if unsigned.starts_with('0') => (unsigned, 8),
        _ => (unsigned, 10),
    };
    if !digits.starts_with('+')
        && let Ok(whole) = u64::from_str_radix(digits, radix)
    {
        let sign = if text.starts_with('-') { -1 } else { 1 };
        return Some((sign * i128::from(whole)).to_string());
    }

    let float: f64 = text.parse().ok()?;
    if float != 0.0 && !PLAIN_FLOATS.contains(&float.abs()) {
        return None;
    }
    Some(float.to_string())
}
