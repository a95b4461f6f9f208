//! Checks that the tests of each crate select the same features of external packages, through `workspace-hack`.

use super::Finding;
use super::crates::{Dependency, dependencies, is_member_manifest};
use super::tree::Tree;
use anyhow::{Context, Result};
use toml::Table;

const HACK: &str = "workspace-hack";
const HACK_MANIFEST: &str = "crates/workspace-hack/Cargo.toml";

/// Manifest of a crate of the workspace.
struct Member<'a> {
    path: &'a str,
    name: String,
    dependencies: Vec<Dependency>,
}

pub(super) fn check(tree: &Tree) -> Result<Vec<Finding>> {
    let members = read_members(tree)?;
    let Some(hack) = members.iter().find(|member| member.path == HACK_MANIFEST) else {
        return Ok(Vec::new());
    };

    let mut findings = Vec::new();
    let mut used_packages = Vec::new();
    for member in &members {
        if member.path == HACK_MANIFEST {
            continue;
        }
        if !find(member, HACK).is_some_and(|dependency| dependency.is_for_tests) {
            let message = format!("make `{HACK}` a dev-dependency, and no other dependency");
            findings.push(finding(member.path, message));
        }

        for dependency in &member.dependencies {
            if members.iter().any(|own| own.name == dependency.package) {
                continue;
            }
            used_packages.push(&dependency.package);
            if let Some(missing) = missing_part(hack, dependency) {
                let message = format!("add {missing}, which {} uses", member.name);
                findings.push(finding(HACK_MANIFEST, message));
            }
        }
    }

    for dependency in &hack.dependencies {
        if !used_packages.contains(&&dependency.package) {
            let message = format!("remove {}, which no crate uses", dependency.package);
            findings.push(finding(HACK_MANIFEST, message));
        }
    }
    Ok(findings)
}

fn read_members(tree: &Tree) -> Result<Vec<Member<'_>>> {
    let mut members = Vec::new();
    for file in &tree.files {
        if !is_member_manifest(&file.path) {
            continue;
        }
        let parsed = file.text.parse();
        let manifest: Table = parsed.with_context(|| format!("read {}", file.path))?;
        // The rule `crates` checks that a crate has the name of its folder.
        let name = file.path.rsplit('/').nth(1).unwrap_or_default();
        members.push(Member {
            path: &file.path,
            name: name.to_owned(),
            dependencies: dependencies(&manifest),
        });
    }
    Ok(members)
}

fn find<'a>(member: &'a Member<'_>, package: &str) -> Option<&'a Dependency> {
    let mut dependencies = member.dependencies.iter();
    dependencies.find(|dependency| dependency.package == package)
}

/// Names the package or the feature of a dependency that `workspace-hack` lacks.
fn missing_part(hack: &Member<'_>, wanted: &Dependency) -> Option<String> {
    let Some(listed) = find(hack, &wanted.package) else {
        return Some(wanted.package.clone());
    };
    let mut features = wanted.features.iter();
    let missing = features.find(|feature| !listed.features.contains(feature))?;
    Some(format!("the feature {missing} of {}", wanted.package))
}

fn finding(file: &str, message: String) -> Finding {
    Finding {
        file: file.to_owned(),
        line: 0,
        rule: "features",
        message,
    }
}
