//! Translates `depends_on` and `links`, and orders the services by them.

use std::collections::BTreeSet;

use super::findings::{Translated, quoted};
use super::model::Model;
use super::names;
use super::reader::Reader;
use super::service::{Dependency, Service};
use super::tree::Node;
use crate::text::list;
use crate::wait::Readiness;

pub(super) fn translate(
    reader: &mut Reader<'_>,
    model: &Model,
    service: &mut Service,
    node: &Node,
) -> Translated {
    if let Some(depends_on) = node.get("depends_on") {
        for (name, entry) in depends_on.entries()? {
            let added = read(name, entry)
                .and_then(|dependency| add(model, service, name, entry, dependency));
            reader.findings.keep(added);
        }
    }

    if let Some(links) = node.get("links") {
        for link in links.items()? {
            let text = link.text()?;
            let (name, alias) = text.split_once(':').unwrap_or((text, text));
            if alias != name {
                let refusal = link.finding("a link cannot give a service another name");
                reader.findings.refuse(refusal);
            }
            let mut dependency = on_start_of(name);
            dependency.passes_restart = true;
            reader
                .findings
                .keep(add(model, service, name, link, dependency));
        }
    }
    Ok(())
}

fn on_start_of(service: &str) -> Dependency {
    Dependency {
        vm: names::vm(service),
        readiness: Readiness::Started,
        is_required: true,
        passes_restart: false,
    }
}

fn read(name: &str, entry: &Node) -> Translated<Dependency> {
    let mut dependency = on_start_of(name);
    for (key, value) in entry.fields()? {
        match key {
            "condition" => dependency.readiness = readiness(value)?,
            "required" => dependency.is_required = value.boolean()?,
            "restart" => dependency.passes_restart = value.boolean()?,
            _ => return Err(value.unknown_key(key, "`depends_on`")),
        }
    }
    Ok(dependency)
}

fn readiness(condition: &Node) -> Translated<Readiness> {
    match condition.text()? {
        "service_started" => Ok(Readiness::Started),
        "service_healthy" => Ok(Readiness::Healthy),
        "service_completed_successfully" => Ok(Readiness::Completed),
        _ => {
            Err(condition
                .is_not("service_started, service_healthy or service_completed_successfully"))
        }
    }
}

/// Adds a dependency on the service `name`, unless there is one already.
fn add(
    model: &Model,
    service: &mut Service,
    name: &str,
    entry: &Node,
    dependency: Dependency,
) -> Translated {
    let problem = match model.declared("services", name) {
        Some(other) if model.is_active(other)? => {
            if service
                .dependencies
                .iter()
                .all(|known| known.vm != dependency.vm)
            {
                service.dependencies.push(dependency);
            }
            return Ok(());
        }
        _ if !dependency.is_required => return Ok(()),
        Some(_) => "is in no active profile; `--profile` activates one",
        None => "does not exist",
    };
    let name = if entry.has_variable {
        "of this line".to_owned()
    } else {
        quoted(name)
    };
    Err(entry.finding(format!("the service {name} {problem}")))
}

/// Puts each service after those that it depends on. `section` is the value of `services`.
pub(super) fn in_order(mut waiting: Vec<Service>, section: &Node) -> Translated<Vec<Service>> {
    let mut ordered = Vec::new();
    while let Some(first) = waiting.first() {
        let position = section.get(&first.name).unwrap_or(section);
        let blocking =
            BTreeSet::from_iter(waiting.iter().map(|other| other.definition.name.clone()));
        let before = ordered.len();
        ordered.extend(waiting.extract_if(.., |service| {
            let mut dependencies = service.dependencies.iter();
            !dependencies.any(|dependency| blocking.contains(&dependency.vm))
        }));
        if ordered.len() == before {
            let names = list(blocking);
            return Err(position.finding(format!("`depends_on` has a cycle among {names}")));
        }
    }
    Ok(ordered)
}
