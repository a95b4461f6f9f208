//! Prepares one document of a Compose file for the merge: it replaces variables, and resolves `extends`.

use super::findings::Translated;
use super::interpolation::interpolate;
use super::merge::{merge_files, merge_services, normalize, remove_resets};
use super::reader::Reader;
use super::tree::{Mapping, Node, Value};
use super::yaml;

/// Longest chain of services that extend each other. A cycle reaches it too.
const CHAIN_MAX: usize = 16;

pub(super) fn prepare(reader: &mut Reader<'_>, document: &mut Node) -> Translated {
    expand(reader, document)?;
    let Some(services) = document.get("services") else {
        return Ok(());
    };

    let mut extended = Mapping::new();
    for (name, service) in services.entries()? {
        if service.get("extends").is_some() {
            let resolved = resolve(reader, document, service, 0);
            if let Some(resolved) = reader.findings.keep(resolved) {
                extended.insert(name.clone(), resolved);
            }
        }
    }
    if let Some(services) = services_mut(document) {
        services.extend(extended);
    }
    Ok(())
}

fn services_mut(document: &mut Node) -> Option<&mut Mapping> {
    document.mapping_mut()?.get_mut("services")?.mapping_mut()
}

/// Replaces the variables of a document, and normalizes its services.
fn expand(reader: &mut Reader<'_>, document: &mut Node) -> Translated {
    document.entries()?;
    interpolate(reader, document);
    for (_, service) in services_mut(document).into_iter().flatten() {
        reader.findings.keep(normalize(service));
    }
    Ok(())
}

/// Returns a service of a document, merged into all that it extends.
fn resolve(
    reader: &mut Reader<'_>,
    document: &Node,
    service: &Node,
    chain: usize,
) -> Translated<Node> {
    reader.budget.spend(service.bytes(), &service.position)?;
    let mut own = service.clone();
    let Some(extends) = service.get("extends") else {
        return Ok(own);
    };
    if chain == CHAIN_MAX {
        let reason = format!("`extends` leads through a cycle, or more than {CHAIN_MAX} services");
        return Err(extends.finding(reason));
    }
    if let Some(entries) = own.mapping_mut() {
        entries.remove("extends");
    }

    let name = match extends.value {
        Value::Text(_) => extends,
        _ => extends.require("service")?,
    };
    let other_file = match extends.get("file") {
        Some(file) => Some(load(reader, file)?),
        None => None,
    };
    let document = other_file.as_ref().unwrap_or(document);
    let base_name = name.text()?;
    let base = document
        .get("services")
        .and_then(|services| services.get(base_name))
        .ok_or_else(|| name.is_not("a service of that file"))?;

    let mut merged = resolve(reader, document, base, chain + 1)?;
    merge_services(&mut merged, own);
    remove_resets(&mut merged);
    merged.position = service.position.clone();
    merged.merge_rule = service.merge_rule;
    Ok(merged)
}

fn load(reader: &mut Reader<'_>, file: &Node) -> Translated<Node> {
    let (text, start) = reader.read_text(file)?;
    let mut whole = Node::new(Value::Null, start.clone());
    for mut document in yaml::parse(&text, &start, &mut reader.budget)? {
        expand(reader, &mut document)?;
        merge_files(&mut whole, document);
    }
    Ok(whole)
}
