//! Translates `env_file` and `environment`.

use std::collections::{BTreeMap, btree_map};

use super::dotenv;
use super::files::Entry;
use super::findings::Translated;
use super::reader::{Reader, Variables};
use super::service::Service;
use super::tree::{Mapping, Node, Value};

pub(super) fn translate(reader: &mut Reader<'_>, service: &mut Service, node: &Node) -> Translated {
    let no_entries = Mapping::new();
    let entries = match node.get("environment") {
        Some(environment) => environment.entries()?,
        None => &no_entries,
    };

    // A name without a value takes that of the caller's environment or of `.env`.
    let mut own = Variables::new();
    for (name, entry) in entries {
        let value = match &entry.value {
            Value::Null => reader.variables.get(name).map(String::as_str),
            _ => reader.findings.keep(entry.text()),
        };
        if let Some(value) = value {
            reader.budget.spend(value.len(), &entry.position)?;
            own.insert(name.clone(), value.to_owned());
        }
    }

    let mut variables = Variables::new();
    if let Some(files) = node.get("env_file") {
        for item in without_repetitions(files.items()?) {
            let read = read_file(reader, item, &mut variables, &own);
            reader.findings.keep(read);
        }
    }

    // `environment` wins over the files, even with a name that has no value.
    variables.retain(|name, _| !entries.contains_key(name));
    variables.extend(own);
    service.definition.container.env = variables;
    Ok(())
}

/// Returns one entry for each file: the last one, at the place of the first. So a file that an override file names again
/// does not win over the files after it.
fn without_repetitions(items: &[Node]) -> Vec<&Node> {
    let mut unique = Vec::new();
    let mut indexes = BTreeMap::new();
    for item in items {
        let file = item.get("path").unwrap_or(item);
        let path = file
            .position
            .origin
            .folder
            .join(file.text().unwrap_or_default());
        match indexes.entry(path) {
            btree_map::Entry::Occupied(earlier) => unique[*earlier.get()] = item,
            btree_map::Entry::Vacant(vacant) => {
                vacant.insert(unique.len());
                unique.push(item);
            }
        }
    }
    unique
}

fn read_file(
    reader: &mut Reader<'_>,
    item: &Node,
    variables: &mut Variables,
    own: &Variables,
) -> Translated {
    let mut file = item;
    let mut is_required = true;
    let mut is_raw = false;
    if !matches!(item.value, Value::Text(_)) {
        file = item.require("path")?;
        for (key, value) in item.fields()? {
            match key {
                "path" => {}
                "required" => is_required = value.boolean()?,
                "format" if value.text()? == "raw" => is_raw = true,
                "format" => return Err(value.is_not("the format `raw`")),
                _ => return Err(value.unknown_key(key, "`env_file`")),
            }
        }
    }

    let path = reader.path_of(file)?;
    if !is_required && matches!(reader.look_up(&path, file)?, Entry::Missing) {
        return Ok(());
    }
    let (text, start) = reader.read_text(file)?;
    if is_raw {
        return dotenv::read_raw(reader, &text, &start, variables);
    }
    dotenv::read(reader, &text, &start, variables, own)
}
