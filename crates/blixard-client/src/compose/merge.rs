//! Merges a later Compose file into an earlier one, and a service into the one that it extends.
//!
//! Mappings merge key by key, lists are joined, and any other value replaces the earlier one. Where a list may have
//! only one entry for a target, such as `volumes`, the translation lets the last entry win.

use super::findings::Translated;
use super::tree::{Mapping, MergeRule, Node, Value};

/// Keys of a service whose mapping may be written as a list of `NAME=VALUE`.
const ASSIGNMENT_KEYS: [&str; 4] = ["annotations", "environment", "labels", "sysctls"];
/// Keys of a service whose list may be written as its only item.
const LIST_KEYS: [&str; 4] = ["dns", "dns_search", "env_file", "tmpfs"];
/// Ends of the paths whose value is one command, although it may be a list.
const COMMAND_PATHS: [&[&str]; 3] = [&["command"], &["entrypoint"], &["healthcheck", "test"]];

/// Gives the keys of a service that have two forms the one form in which they merge.
pub(super) fn normalize(service: &mut Node) -> Translated {
    for (key, node) in service.mapping_mut().into_iter().flatten() {
        node.value = match (key.as_str(), &node.value) {
            (key, Value::List(items)) if ASSIGNMENT_KEYS.contains(&key) => assignments(items)?,
            (key, Value::Text(_)) if LIST_KEYS.contains(&key) => {
                Value::List(vec![node.part(node.value.clone())])
            }
            ("networks", Value::List(items)) => by_name(items, |_| Value::Null)?,
            ("depends_on", Value::List(items)) => by_name(items, plain_dependency)?,
            ("extra_hosts", Value::Mapping(entries)) => host_list(entries)?,
            _ => continue,
        };
    }
    Ok(())
}

fn assignments(items: &[Node]) -> Translated<Value> {
    let mut entries = Mapping::new();
    for item in items.iter().filter(|item| !item.is_null()) {
        let text = item.text()?;
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Value::Text(value.to_owned())),
            None => (text, Value::Null),
        };
        entries.insert(name.to_owned(), item.part(value));
    }
    Ok(Value::Mapping(entries))
}

fn by_name(items: &[Node], value_of: fn(&Node) -> Value) -> Translated<Value> {
    let mut entries = Mapping::new();
    for item in items {
        entries.insert(item.text()?.to_owned(), item.part(value_of(item)));
    }
    Ok(Value::Mapping(entries))
}

/// Returns the long form of a dependency that has only a name. It replaces the condition of an earlier file.
fn plain_dependency(item: &Node) -> Value {
    let mut entries = Mapping::new();
    for (key, text) in [("condition", "service_started"), ("required", "true")] {
        entries.insert(key.to_owned(), item.part(Value::Text(text.to_owned())));
    }
    Value::Mapping(entries)
}

fn host_list(entries: &Mapping) -> Translated<Value> {
    let mut items = Vec::new();
    for (name, node) in entries {
        let addresses = node.items().unwrap_or(std::slice::from_ref(node));
        for address in addresses {
            items.push(address.part(Value::Text(format!("{name}={}", address.text()?))));
        }
    }
    Ok(Value::List(items))
}

/// Merges two whole files.
pub(super) fn merge_files(earlier: &mut Node, later: Node) {
    merge(earlier, later, &mut Vec::new());
}

/// Merges a service into the one that it extends.
pub(super) fn merge_services(earlier: &mut Node, later: Node) {
    merge(
        earlier,
        later,
        &mut vec!["services".to_owned(), String::new()],
    );
}

fn merge(earlier: &mut Node, later: Node, path: &mut Vec<String>) {
    if later.merge_rule != MergeRule::Merge
        || earlier.merge_rule == MergeRule::Reset
        || is_replaced_whole(path)
    {
        *earlier = later;
        return;
    }
    match (&mut earlier.value, later.value) {
        (_, Value::Null) => {}
        (Value::List(items), Value::List(further)) => items.extend(further),
        (Value::Mapping(entries), Value::Mapping(further)) => {
            for (key, node) in further {
                let Some(entry) = entries.get_mut(&key) else {
                    entries.insert(key, node);
                    continue;
                };
                path.push(key);
                merge(entry, node, path);
                path.pop();
            }
        }
        (_, value) => *earlier = Node { value, ..later },
    }
}

/// Returns true for a command, and for the value of one variable. Even null replaces the earlier value there.
fn is_replaced_whole(path: &[String]) -> bool {
    match path {
        [top, ..] if top != "services" => false,
        [_, _, key, _] if ASSIGNMENT_KEYS.contains(&key.as_str()) => true,
        [_, _, rest @ ..] => COMMAND_PATHS.iter().any(|command| rest.iter().eq(*command)),
        _ => false,
    }
}

/// Removes the values with the tag `!reset`, once all files are merged.
pub(super) fn remove_resets(node: &mut Node) {
    match &mut node.value {
        Value::List(items) => {
            items.retain(|item| item.merge_rule != MergeRule::Reset);
            items.iter_mut().for_each(remove_resets);
        }
        Value::Mapping(entries) => {
            entries.retain(|_, entry| entry.merge_rule != MergeRule::Reset);
            entries.values_mut().for_each(remove_resets);
        }
        _ => {}
    }
}
