//! Translates a whole project: its top-level keys, each active service, and what holds between the services.

use std::collections::BTreeMap;
use std::path::Path;

use blixard_core::VmName;

use super::files::Files;
use super::findings::{Translated, quoted};
use super::model::{ComposeOptions, Model, Source};
use super::reader::Reader;
use super::service::Service;
use super::volumes::{Volume, Volumes};
use super::{aliases, dependencies, keys, names};

/// Most services of a project. Each is a VM, and the largest real projects have about seventy.
const SERVICES_MAX: usize = 256;

/// The translation of a Compose project.
#[derive(Debug, Default)]
pub(crate) struct Stack {
    /// Name of the Compose project. It is not the name of a project of the cluster.
    pub(crate) name: String,
    /// The active services, each after those that it depends on.
    pub(crate) services: Vec<Service>,
    /// VMs of the services that are in no active profile.
    pub(crate) inactive: Vec<VmName>,
    pub(crate) volumes: Vec<Volume>,
    /// Differences from Docker, each with its file and line.
    pub(crate) notes: Vec<String>,
}

/// Translates Compose files, of which each overrides those before it. `folder` is the absolute path of the first one's
/// folder.
///
/// # Errors
/// All refusals, each as `FILE:LINE: REASON`.
pub(crate) fn translate(
    sources: &[Source],
    folder: &Path,
    options: &ComposeOptions,
    files: &dyn Files,
) -> Result<Stack, Vec<String>> {
    let mut reader = Reader::new(files, options.variables.clone());
    let translated = Model::load(&mut reader, sources, folder, options)
        .and_then(|model| translate_model(&mut reader, &model));
    let mut stack = reader.findings.keep(translated).unwrap_or_default();
    stack.notes = reader.findings.into_result()?;
    Ok(stack)
}

fn translate_model(reader: &mut Reader<'_>, model: &Model) -> Translated<Stack> {
    check_top_level(reader, model)?;
    let section = model.root.require("services")?;
    if section.entries()?.len() > SERVICES_MAX {
        return Err(section.finding(format!(
            "a project can have at most {SERVICES_MAX} services"
        )));
    }

    let mut stack = Stack::default();
    let mut volumes = Volumes::default();
    let mut taken = BTreeMap::new();
    for (name, node) in section.entries()? {
        let vm = names::vm(name);
        if let Some(other) = taken.insert(vm.clone(), name) {
            let reason = format!(
                "this service and {} would both be the VM {vm}",
                quoted(other)
            );
            reader.findings.refuse(node.finding(reason));
        }
        if reader.findings.keep(model.is_active(node)) != Some(true) {
            stack.inactive.push(vm);
            continue;
        }
        if vm.as_str() != name {
            let note = format!("the VM of this service, and its name in DNS, is {vm}");
            reader.findings.note(node.finding(note));
        }

        let translated = keys::translate(reader, model, &mut volumes, name, node);
        stack.services.extend(reader.findings.keep(translated));
    }

    aliases::check(&stack.services, section, &mut reader.findings);
    stack.services = dependencies::in_order(stack.services, section)?;
    stack.name.clone_from(&model.name);
    stack.volumes = volumes.into_list();
    Ok(stack)
}

fn check_top_level(reader: &mut Reader<'_>, model: &Model) -> Translated {
    let findings = &mut reader.findings;
    for (key, node) in model.root.fields()? {
        match key {
            "name" => {}
            "configs" | "networks" | "secrets" | "services" | "volumes" => {
                findings.keep(node.entries());
            }
            "version" => findings.note(node.ignored(key, "it is obsolete")),
            "include" => findings.refuse(node.unsupported(key, "give each file with its own -f")),
            "models" => findings.refuse(node.unsupported(key, "it needs Docker's model runner")),
            _ => findings.refuse(node.unknown_key(key, "a Compose file")),
        }
    }
    Ok(())
}
