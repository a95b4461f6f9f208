//! The list of the external packages in the program, in the format CycloneDX 1.5.

use crate::{process, workspace_root};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Writes the list into a folder.
pub(super) fn write(version: &str, folder: &Path) -> Result<()> {
    let mut tree = process::cargo();
    tree.args(["tree", "--locked", "--package=blixard", "--prefix=none"]);
    tree.args(["--edges=normal,no-proc-macro", "--format={p}|{l}|"]);
    tree.args([
        "--target=x86_64-unknown-linux-gnu",
        "--target=aarch64-unknown-linux-gnu",
    ]);
    let tree = process::text(tree.current_dir(workspace_root()))?;

    let list = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": { "component": { "type": "application", "name": "blixard", "version": version } },
        "components": components(&tree)?,
    });
    let path = folder.join(format!("blixard-{version}.cdx.json"));
    fs::write(&path, format!("{list:#}\n")).with_context(|| format!("write {}", path.display()))
}

/// Reads lines such as `serde v1.0.1|MIT|`. The crates of the workspace have their path after the version.
fn components(tree: &str) -> Result<Vec<Value>> {
    let mut packages = BTreeSet::new();
    for line in tree.lines().filter(|line| !line.is_empty()) {
        let mut fields = line.split('|');
        let package = fields.next().and_then(|field| field.split_once(" v"));
        let (name, version) = package.with_context(|| format!("read the line `{line}`"))?;
        let licence = fields.next().unwrap_or_default();
        if !version.contains(' ') {
            packages.insert((name, version, licence));
        }
    }

    let component = |(name, version, licence): (&str, &str, &str)| {
        json!({
            "type": "library",
            "name": name,
            "version": version,
            "purl": format!("pkg:cargo/{name}@{}", version.replace('+', "%2B")),
            // Old manifests separate the choices by a slash.
            "licenses": [{ "expression": licence.replace(" / ", "/").replace('/', " OR ") }],
        })
    };
    Ok(packages.into_iter().map(component).collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_external_package_is_listed_once() {
        let tree = "blixard v0.4.0 (/src/blixard)|MIT|\nzstd-sys v2.0+z.1|MIT/Apache-2.0|\n\
                    zstd-sys v2.0+z.1|MIT/Apache-2.0| (*)\n";
        let expected = json!({
            "type": "library", "name": "zstd-sys", "version": "2.0+z.1", "purl": "pkg:cargo/zstd-sys@2.0%2Bz.1",
            "licenses": [{ "expression": "MIT OR Apache-2.0" }],
        });
        assert_eq!(components(tree).unwrap(), [expected]);
    }
}
