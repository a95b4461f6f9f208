//! Checks the dependencies between the top-level modules of `blixard-node` and of `blixard-agent`.

use super::Finding;
use super::paths::NamedPath;
use super::tree::{TextFile, Tree};
use anyhow::Result;

const SOURCES: &[&str] = &["crates/blixard-agent/src/", "crates/blixard-node/src/"];
/// Each module with the modules that it may use.
const MODULES: &[(&str, &[&str])] = &[
    ("transfers", &[]),
    ("shares", &[]),
    (
        "testing",
        &["agent", "lazy", "network", "stamps", "transfers", "trash"],
    ),
    ("lazy", &["nbd"]),
    ("nbd", &[]),
    ("login_authority", &[]),
    ("network", &[]),
    ("pools", &[]),
    ("stamps", &["pools"]),
    ("trash", &["login_authority", "pools", "stamps"]),
    (
        "agent",
        &[
            "transfers",
            "lazy",
            "login_authority",
            "network",
            "pools",
            "stamps",
            "testing",
            "trash",
        ],
    ),
    ("availability", &[]),
    ("catalogs", &[]),
    ("doctor", &[]),
    ("listener", &[]),
    ("dashboard", &["listener"]),
    ("api", &["availability", "catalogs", "dashboard", "doctor"]),
    ("http", &["api", "listener"]),
    ("config", &[]),
    // Decoders of bytes from outside, for tests.
    ("decoders", &["api", "catalogs"]),
];
/// Module that every module may use.
const ALLOWED_FOR_ALL: &str = "config";
/// Module that may use all others, and that only the crate's root may use.
const COMPOSITION_ROOT: &str = "node";

pub(super) fn check(tree: &Tree) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    let files_in = |sources: &&'static str| {
        let sources = *sources;
        tree.rust_below(sources).map(move |file| (sources, file))
    };
    for (sources, file) in SOURCES.iter().flat_map(files_in) {
        let module = module_of(sources, &file.path);
        let Some(name) = module.first() else { continue };
        if name == COMPOSITION_ROOT {
            continue;
        }
        let Some((_, allowed)) = MODULES.iter().find(|(known, _)| known == name) else {
            let message = format!(
                "{name} is not in the table of xtask/src/tidy/modules.rs: add it with the modules that it may use"
            );
            findings.push(Finding {
                file: file.path.clone(),
                line: 0,
                rule: "modules",
                message,
            });
            continue;
        };
        findings.extend(
            file.paths
                .iter()
                .filter_map(|path| check_path(file, &module, name, allowed, path)),
        );
    }
    Ok(findings)
}

fn check_path(
    file: &TextFile,
    module: &[String],
    name: &str,
    allowed: &[&str],
    path: &NamedPath,
) -> Option<Finding> {
    let target = target(module, path)?;
    let message = match target.as_str() {
        target if target == name || target == ALLOWED_FOR_ALL || allowed.contains(&target) => {
            return None;
        }
        "*" | "" => format!(
            "`{}` can refer to any module: name the module",
            path.shown()
        ),
        COMPOSITION_ROOT => format!(
            "`{}`: modules must not use the composition root",
            path.shown()
        ),
        target if MODULES.iter().any(|(known, _)| *known == target) => {
            let may = if allowed.is_empty() {
                "no other module".to_owned()
            } else {
                allowed.join(", ")
            };
            format!(
                "`{}`: {name}/ must not use {target}/; it may use {may}",
                path.shown()
            )
        }
        _ => format!(
            "`{}` does not name its module: write the full path",
            path.shown()
        ),
    };
    Some(Finding {
        file: file.path.clone(),
        line: path.line,
        rule: "modules",
        message,
    })
}

/// Returns the module path of a file below `sources`, the folder of the crate's root. It is empty for the root itself.
pub(super) fn module_of(sources: &str, path: &str) -> Vec<String> {
    let path = path.trim_start_matches(sources).trim_end_matches(".rs");
    let mut parts: Vec<String> = path.split('/').map(str::to_owned).collect();
    let is_named_by_folder = parts.last().is_some_and(|part| part == "mod");
    let is_root = parts.len() == 1 && (parts[0] == "lib" || parts[0] == "main");
    if is_named_by_folder || is_root {
        parts.pop();
    }
    parts
}

/// Returns the top-level module that a path refers to, or `None` when the path does not begin with `crate`, `super` or
/// `self`.
pub(super) fn target(module: &[String], path: &NamedPath) -> Option<String> {
    let mut absolute: Vec<&str> = module
        .iter()
        .chain(&path.inline_modules)
        .map(String::as_str)
        .collect();
    let mut rest = path.parts.as_slice();
    match rest.first()?.as_str() {
        // A single word is a visibility, as in `pub(crate)`.
        "crate" | "super" if rest.len() == 1 => return None,
        "crate" => {
            absolute.clear();
            rest = &rest[1..];
        }
        "super" | "self" => {
            if rest[0] == "self" {
                rest = &rest[1..];
            }
            while rest.first().is_some_and(|part| part == "super") {
                absolute.pop();
                rest = &rest[1..];
            }
        }
        _ => return None,
    }
    let complete = absolute.into_iter().chain(rest.iter().map(String::as_str));
    Some(complete.map(str::to_owned).next().unwrap_or_default())
}
