//! Turns `secrets`, `configs` and mounted files into inline files of the definition.

use std::path::Path;

use blixard_core::GuestPath;
use blixard_core::limits::{CONFIG_FILES_MAX, SEED_BYTES_MAX};

use super::files::Entry;
use super::findings::Translated;
use super::model::Model;
use super::reader::Reader;
use super::service::Service;
use super::tree::{Node, Value};

/// Sections with files, each with the folder of a target that is no absolute path.
const SECTIONS: [(&str, &str); 2] = [("configs", ""), ("secrets", "/run/secrets")];
/// Most levels of folders below a mounted one. Links can form a cycle.
const DEPTH_MAX: usize = 8;

/// Translates `secrets` and `configs`, after the mounts.
pub(super) fn translate(
    reader: &mut Reader<'_>,
    model: &Model,
    service: &mut Service,
    node: &Node,
) -> Translated {
    for (section, folder) in SECTIONS {
        let Some(list) = node.get(section) else {
            continue;
        };
        for item in list.items()? {
            let added = add_declared(reader, model, service, (section, folder), item);
            reader.findings.keep(added);
        }
    }

    let settings = &service.definition.container;
    let program = settings
        .entrypoint
        .iter()
        .chain(&settings.command)
        .flatten()
        .next();
    if settings.entrypoint.is_some()
        && program.is_some_and(|program| service.executables.contains(program))
    {
        let entrypoint = node.get("entrypoint").unwrap_or(node);
        return Err(entrypoint.finding("a config file is not executable: put `sh` before its path"));
    }
    Ok(())
}

fn add_declared(
    reader: &mut Reader<'_>,
    model: &Model,
    service: &mut Service,
    (section, folder): (&str, &str),
    item: &Node,
) -> Translated {
    let mut source = item;
    if !matches!(item.value, Value::Text(_)) {
        source = item.require("source")?;
        for (key, value) in item.fields()? {
            match key {
                "source" | "target" => {}
                "gid" | "mode" | "uid" => {
                    let note = value.ignored(key, "all users of the container can read the file");
                    reader.findings.note(note);
                }
                _ => return Err(value.unknown_key(key, &format!("`{section}`"))),
            }
        }
    }
    let target = match item.get("target").unwrap_or(source).text()? {
        absolute if absolute.starts_with('/') => absolute.to_owned(),
        name => format!("{folder}/{name}"),
    };

    let declared = model.declared(section, source.text()?);
    let declared =
        declared.ok_or_else(|| source.is_not(&format!("among the top-level `{section}`")))?;
    for (key, value) in declared.fields()? {
        match key {
            "content" | "environment" | "file" | "name" => {}
            "external" if !value.boolean().unwrap_or(true) => {}
            "external" | "driver" | "driver_opts" | "template_driver" => {
                return Err(value.unsupported(key, "give the content as `file` or `environment`"));
            }
            "labels" => reader
                .findings
                .note(value.ignored(key, "a file has no labels")),
            _ => return Err(value.unknown_key(key, &format!("`{section}`"))),
        }
    }

    if let Some(content) = declared.get("content") {
        return add_text(reader, service, content.text()?.to_owned(), &target, item);
    }
    if let Some(variable) = declared.get("environment") {
        let value = reader.variables.get(variable.text()?).cloned();
        let value = value.ok_or_else(|| variable.is_not("a variable that is set"))?;
        return add_text(reader, service, value, &target, item);
    }
    let file = declared.require("file")?;
    let path = reader.path_of(file)?;
    add_file(reader, service, &path, &target, file).map(drop)
}

/// Adds a file of this computer, which `source` names in errors. Returns its length.
pub(super) fn add_file(
    reader: &mut Reader<'_>,
    service: &mut Service,
    path: &Path,
    target: &str,
    source: &Node,
) -> Translated<usize> {
    let shown = source.shown();
    match reader.look_up(path, source)? {
        Entry::File {
            is_executable: false,
        } => {}
        Entry::File {
            is_executable: true,
        } => {
            service.executables.insert(target.to_owned());
            let note = format!("in the guest, no file from {shown} is executable");
            reader.findings.note(source.finding(note));
        }
        Entry::Missing => {
            return Err(source.finding(format!("{shown} does not exist on this computer")));
        }
        Entry::Folder(_) | Entry::Special => {
            return Err(source.finding(format!("{shown} names something that is no plain file")));
        }
    }

    let bytes = reader.read(path, SEED_BYTES_MAX, source)?;
    let length = bytes.len();
    let text = String::from_utf8(bytes)
        .ok()
        .filter(|text| !text.contains('\0'));
    let text = text.ok_or_else(|| {
        source.finding(format!(
            "{shown} names a file that is not text in UTF-8: put it on a volume"
        ))
    })?;
    add_text(reader, service, text, target, source)?;
    Ok(length)
}

/// Adds all files below a folder of this computer.
pub(super) fn add_folder(
    reader: &mut Reader<'_>,
    service: &mut Service,
    folder: &Path,
    target: &str,
    source: &Node,
) -> Translated {
    let mut waiting = vec![(folder.to_owned(), target.to_owned())];
    while let Some((path, target)) = waiting.pop() {
        let Entry::Folder(names) = reader.look_up(&path, source)? else {
            add_file(reader, service, &path, &target, source)?;
            continue;
        };
        if path.iter().count() > folder.iter().count() + DEPTH_MAX {
            let reason = format!(
                "{} has more than {DEPTH_MAX} levels of folders",
                source.shown()
            );
            return Err(source.finding(reason));
        }
        for name in names {
            waiting.push((path.join(&name), format!("{target}/{name}")));
        }
    }
    Ok(())
}

fn add_text(
    reader: &mut Reader<'_>,
    service: &mut Service,
    text: String,
    target: &str,
    source: &Node,
) -> Translated {
    let path: GuestPath = target.parse().map_err(|_| {
        source.finding("the path of a config file may have only letters, digits and . _ - @ +")
    })?;
    reader.budget.spend(text.len(), &source.position)?;

    let files = &mut service.definition.first_boot.inline_files;
    files.remove(&path);
    let bytes = text.len() + files.values().map(String::len).sum::<usize>();
    if files.len() == CONFIG_FILES_MAX || bytes > SEED_BYTES_MAX {
        return Err(source.finding(format!(
            "a service can have {CONFIG_FILES_MAX} config files with {} KiB together: put these on a volume",
            SEED_BYTES_MAX >> 10
        )));
    }
    files.insert(path, text);
    Ok(())
}
