//! Checks the dependencies between crates in their manifests.

use super::Finding;
use super::tree::{TextFile, Tree};
use anyhow::{Context, Result};
use toml::{Table, Value};

/// Each crate of the workspace with the crates that it may use. Every crate must be in this list.
const CRATES: &[(&str, &[&str])] = &[
    ("blixard-core", &[]),
    ("blixard-disks", &["blixard-core"]),
    (
        "blixard-hypervisor",
        &["blixard-core", "blixard-disks", "blixard-lab"],
    ),
    ("blixard-runtime", &["blixard-core"]),
    ("blixard-outbound", &["blixard-core", "blixard-runtime"]),
    (
        "blixard-transport",
        &["blixard-core", "blixard-lab", "blixard-runtime"],
    ),
    (
        "blixard-consensus",
        &["blixard-core", "blixard-runtime", "blixard-transport"],
    ),
    (
        "blixard-blobs",
        &["blixard-core", "blixard-runtime", "blixard-transport"],
    ),
    (
        "blixard-api",
        &["blixard-core", "blixard-runtime", "blixard-transport"],
    ),
    (
        "blixard-client",
        &[
            "blixard-api",
            "blixard-containers",
            "blixard-core",
            "blixard-disks",
            "blixard-images",
            "blixard-runtime",
        ],
    ),
    (
        "blixard-repository",
        &[
            "blixard-core",
            "blixard-disks",
            "blixard-outbound",
            "blixard-runtime",
        ],
    ),
    (
        "blixard-router",
        &["blixard-core", "blixard-runtime", "blixard-hypervisor"],
    ),
    ("blixard-proxy", &["blixard-hypervisor"]),
    (
        "blixard-sharing",
        &[
            "blixard-api",
            "blixard-blobs",
            "blixard-core",
            "blixard-runtime",
            "blixard-transport",
        ],
    ),
    (
        "blixard-acme",
        &[
            "blixard-consensus",
            "blixard-core",
            "blixard-outbound",
            "blixard-proxy",
            "blixard-router",
            "blixard-runtime",
        ],
    ),
    (
        "blixard-telemetry",
        &[
            "blixard-api",
            "blixard-consensus",
            "blixard-core",
            "blixard-hypervisor",
            "blixard-outbound",
            "blixard-runtime",
            "blixard-transport",
        ],
    ),
    (
        "blixard-agent",
        &[
            "blixard-api",
            "blixard-blobs",
            "blixard-consensus",
            "blixard-containers",
            "blixard-core",
            "blixard-hypervisor",
            "blixard-proxy",
            "blixard-router",
            "blixard-runtime",
            "blixard-transport",
        ],
    ),
    (
        "blixard-storage",
        &[
            "blixard-agent",
            "blixard-api",
            "blixard-blobs",
            "blixard-consensus",
            "blixard-core",
            "blixard-disks",
            "blixard-hypervisor",
            "blixard-repository",
            "blixard-runtime",
            "blixard-transport",
        ],
    ),
    ("blixard-images", &["blixard-core"]),
    ("blixard-containers", &["blixard-core", "blixard-images"]),
    ("blixard-oidc", &["blixard-outbound"]),
    ("blixard-provider", &[]),
    (
        "blixard-ui",
        &["blixard-core", "blixard-runtime", "blixard-api"],
    ),
    (
        "blixard-simulator",
        &["blixard-core", "blixard-runtime", "blixard-consensus"],
    ),
    (
        "blixard-node",
        &[
            "blixard-client",
            "blixard-images",
            "blixard-oidc",
            "blixard-outbound",
            "blixard-storage",
            "blixard-agent",
            "blixard-core",
            "blixard-hypervisor",
            "blixard-runtime",
            "blixard-transport",
            "blixard-consensus",
            "blixard-blobs",
            "blixard-api",
            "blixard-proxy",
            "blixard-repository",
            "blixard-router",
            "blixard-telemetry",
            "blixard-acme",
            "blixard-sharing",
            "blixard-ui",
            "blixard-lab",
        ],
    ),
    (
        "blixard",
        &[
            "blixard-containers",
            "blixard-images",
            "blixard-core",
            "blixard-hypervisor",
            "blixard-api",
            "blixard-client",
            "blixard-disks",
            "blixard-node",
            "blixard-outbound",
            "blixard-provider",
            "blixard-proxy",
            "blixard-runtime",
            "blixard-sharing",
            "blixard-transport",
            "blixard-repository",
            "blixard-router",
            "blixard-ui",
            "blixard-lab",
        ],
    ),
    // Tests that need the decoders of several crates.
    (
        "fuzz",
        &[
            "blixard-client",
            "blixard-containers",
            "blixard-core",
            "blixard-hypervisor",
            "blixard-node",
            "blixard-oidc",
            "blixard-provider",
            "blixard-repository",
            "blixard-router",
            "blixard-ui",
        ],
    ),
    // Simulated networks for tests and benchmarks.
    ("blixard-lab", &[]),
    ("xtask", &["blixard-lab"]),
    ("bench", &["blixard-lab", "xtask"]),
    // Each crate has it as a dev-dependency: see the rule `features`.
    ("workspace-hack", &[]),
];
/// Crates outside of the folder `crates`.
const TOP_LEVEL_CRATES: [&str; 3] = ["bench", "fuzz", "xtask"];
/// Packages that a crate must not depend on, by the beginning of the name, with the reason. Dev-dependencies are
/// allowed.
const FORBIDDEN: &[(&str, &[&str], &str)] = &[
    (
        "blixard-core",
        &[
            "async-",
            "axum",
            "futures",
            "getrandom",
            "hyper",
            "iroh",
            "nix",
            "openraft",
            "rand",
            "redb",
            "tempfile",
            "tokio",
        ],
        "core is deterministic: no I/O, clock, randomness or async",
    ),
    (
        "blixard-hypervisor",
        &[
            "async-", "axum", "futures", "hyper", "iroh", "openraft", "tokio",
        ],
        "the hypervisor crate is synchronous and knows nothing of clusters",
    ),
    (
        "blixard",
        &["iroh", "openraft", "redb"],
        "the binary uses the node through its API",
    ),
    ("blixard", &["blixard-lab"], "the lab is only for tests"),
    (
        "blixard-client",
        &["clap", "indicatif"],
        "the library reads no flags and prints nothing",
    ),
    (
        "blixard-hypervisor",
        &["blixard-lab"],
        "the lab is only for tests",
    ),
    (
        "blixard-node",
        &["blixard-lab"],
        "the lab is only for tests",
    ),
    (
        "blixard-transport",
        &["blixard-lab"],
        "the lab is only for tests",
    ),
];

pub(super) fn check(tree: &Tree) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for manifest in tree
        .files
        .iter()
        .filter(|file| is_member_manifest(&file.path))
    {
        check_manifest(manifest, &mut findings)
            .with_context(|| format!("read {}", manifest.path))?;
    }
    Ok(findings)
}

pub(super) fn is_member_manifest(path: &str) -> bool {
    let folder = path.strip_suffix("/Cargo.toml").unwrap_or_default();
    TOP_LEVEL_CRATES.contains(&folder)
        || folder
            .strip_prefix("crates/")
            .is_some_and(|name| !name.contains('/'))
}

fn check_manifest(manifest: &TextFile, findings: &mut Vec<Finding>) -> Result<()> {
    let mut find = |message: String| {
        findings.push(Finding {
            file: manifest.path.clone(),
            line: 0,
            rule: "crates",
            message,
        });
    };
    let table: Table = manifest.text.parse()?;
    let name = table
        .get("package")
        .and_then(|package| package.get("name"))
        .and_then(Value::as_str);
    let name = name.context("the manifest has no package name")?;
    let folder = manifest
        .path
        .trim_end_matches("/Cargo.toml")
        .rsplit('/')
        .next()
        .unwrap_or_default();
    if folder != name {
        find(format!(
            "crate {name} is in the folder {folder}: give both the same name"
        ));
    }
    let Some((_, allowed)) = CRATES.iter().find(|(known, _)| *known == name) else {
        find(format!(
            "crate {name} is not in the table of xtask/src/tidy/crates.rs: add it with the crates that it may use"
        ));
        return Ok(());
    };
    for dependency in dependencies(&table) {
        let is_own_crate = dependency.package.starts_with("blixard")
            || TOP_LEVEL_CRATES.contains(&dependency.package.as_str());
        if is_own_crate && !allowed.contains(&dependency.package.as_str()) {
            find(format!(
                "{name} must not depend on {}: the allowed directions are in xtask/src/tidy/crates.rs",
                dependency.package
            ));
        }
        for (_, forbidden, reason) in FORBIDDEN
            .iter()
            .filter(|(crate_name, ..)| *crate_name == name)
        {
            if !dependency.is_for_tests
                && forbidden
                    .iter()
                    .any(|prefix| dependency.package.starts_with(prefix))
            {
                find(format!(
                    "{name} must not depend on {}: {reason}",
                    dependency.package
                ));
            }
        }
    }
    Ok(())
}

pub(super) struct Dependency {
    pub(super) package: String,
    /// Features that the manifest adds to those of the workspace.
    pub(super) features: Vec<String>,
    pub(super) is_for_tests: bool,
}

/// Returns all dependencies of a manifest, including those for a single platform.
pub(super) fn dependencies(manifest: &Table) -> Vec<Dependency> {
    let platforms = manifest
        .get("target")
        .and_then(Value::as_table)
        .into_iter()
        .flatten();
    let tables =
        std::iter::once(manifest).chain(platforms.filter_map(|(_, table)| table.as_table()));
    let mut found = Vec::new();
    for table in tables {
        for section in ["dependencies", "build-dependencies", "dev-dependencies"] {
            for (name, value) in table
                .get(section)
                .and_then(Value::as_table)
                .into_iter()
                .flatten()
            {
                // `package` is the real name of a renamed dependency.
                let package = value
                    .get("package")
                    .and_then(Value::as_str)
                    .unwrap_or(name)
                    .to_owned();
                let features = value.get("features").and_then(Value::as_array);
                let features = features.into_iter().flatten().filter_map(Value::as_str);
                found.push(Dependency {
                    package,
                    features: features.map(str::to_owned).collect(),
                    is_for_tests: section == "dev-dependencies",
                });
            }
        }
    }
    found
}
