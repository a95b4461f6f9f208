//! `cargo xtask site`: builds the manual as a site with search, with mdBook.
//!
//! The pages keep their places in the repository, so their links work in both. `docs/SUMMARY.md` has their order.
//! The references of the commands and of the API are generated, and exist only in the site.

mod api;
mod links;

use crate::cluster::{self, Profile};
use crate::{process, setup, workspace_root};
use anyhow::{Context, Result, ensure};
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Files and folders of the repository that the site has.
const COPIED: [&str; 9] = [
    "README.md",
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "CHANGELOG.md",
    "LICENSE-MIT",
    "LICENSE-APACHE",
    "docs",
    "crates/blixard-node/examples",
    "crates/blixard-transport/examples",
];

/// Settings of mdBook. The search leaves out what users do not look for.
const SETTINGS: &str = r#"[book]
title = "Blixard"
src = "."

[build]
create-missing = false

[output.html]
no-section-label = true
additional-css = ["wide.css"]
fold = { enable = true }
print = { enable = false }

[output.html.search.chapter]
"docs/decisions" = { enable = false }
"CHANGELOG.md" = { enable = false }
"#;

/// Makes room for the 100 columns of the help, and for tables.
const WIDE: &str = ":root { --content-max-width: 940px; }\n";

/// Builds the site in `target/site`. `program` is the build of Blixard whose commands it describes.
pub fn run(program: Option<PathBuf>) -> Result<()> {
    let mdbook = match process::find("mdbook") {
        Some(found) => found,
        None => setup::from_conda_forge("mdbook", "mdbook")?,
    };
    let program = match program {
        Some(program) => program,
        None => cluster::blixard(Profile::Dev)?,
    };
    let source = tempfile::tempdir()?;
    write_source(source.path(), &program)?;

    let site = workspace_root().join("target/site");
    let mut build = Command::new(mdbook);
    build.arg("build").arg(source.path());
    process::output(build.arg("--dest-dir").arg(&site))?;
    let broken = links::broken(&site)?;
    ensure!(
        broken.is_empty(),
        "these links lead nowhere:\n{}",
        broken.join("\n")
    );
    println!("open {}", site.join("index.html").display());
    Ok(())
}

/// Writes the pages, their summary and the settings into `source`.
fn write_source(source: &Path, program: &Path) -> Result<()> {
    let mut copy = Command::new("cp");
    copy.current_dir(workspace_root());
    copy.args(["-r", "--parents"]).args(COPIED);
    process::output(copy.arg(source))?;
    // The site has the summary at its side, and not as a page.
    let readme = fs::read_to_string(source.join("README.md"))?;
    fs::write(
        source.join("README.md"),
        readme.replace("docs/SUMMARY.md", "docs/tutorial.md"),
    )?;
    // mdBook renames this page, and not the links to it.
    let decisions = source.join("docs/decisions");
    fs::copy(decisions.join("README.md"), decisions.join("index.md"))?;

    let commands = source.join("commands");
    process::output(
        Command::new(program)
            .args(["man", "--markdown"])
            .arg(&commands),
    )?;
    let document = fs::read(source.join("docs/openapi.json"))?;
    let document = serde_json::from_slice(&document).context("read docs/openapi.json")?;
    fs::write(source.join("routes.md"), api::routes(&document))?;
    fs::write(source.join("types.md"), api::types(&document))?;

    let mut summary = String::new();
    for line in fs::read_to_string(source.join("docs/SUMMARY.md"))?.lines() {
        let line = line.replace("](", "](docs/").replace("docs/../", "");
        writeln!(summary, "{}", line.replace("/README.md", "/index.md"))?;
        if line.contains("decisions/") {
            summary += &subchapters(source, "docs/decisions")?;
        }
        // The generated pages belong to the reference, whose last written page is the changelog.
        if line.contains("CHANGELOG.md") {
            summary += "- [Commands](commands/index.md)\n";
            summary += &subchapters(source, "commands")?;
            summary += "- [Routes of the API](routes.md)\n- [Types of the API](types.md)\n";
        }
    }
    fs::write(source.join("SUMMARY.md"), summary)?;
    fs::write(source.join("wide.css"), WIDE)?;
    Ok(fs::write(source.join("book.toml"), SETTINGS)?)
}

/// Returns a line of the summary for each page of a folder, except its first page.
fn subchapters(source: &Path, folder: &str) -> Result<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(source.join(folder))? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.retain(|name| name != "index.md" && name != "README.md");
    names.sort();
    let mut lines = String::new();
    for name in names {
        let page = fs::read_to_string(source.join(folder).join(&name))?;
        let title = page.lines().next().unwrap_or(&name);
        let title = title.trim_start_matches("# ");
        writeln!(lines, "  - [{title}]({folder}/{name})")?;
    }
    Ok(lines)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn summary_has_each_page_in_one_of_five_groups() {
        let docs = workspace_root().join("docs");
        let summary = fs::read_to_string(docs.join("SUMMARY.md")).unwrap();
        let groups = summary.lines().filter_map(|line| line.strip_prefix("# "));
        assert_eq!(
            Vec::from_iter(groups),
            [
                "Manual",
                "Tutorial",
                "How-to",
                "Explanation",
                "Reference",
                "For contributors"
            ]
        );
        for entry in fs::read_dir(docs).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let is_page = Path::new(&name)
                .extension()
                .is_some_and(|extension| extension == "md");
            if is_page && name != "SUMMARY.md" {
                let count = summary.matches(&format!("]({name})")).count();
                assert_eq!(count, 1, "{name} in docs/SUMMARY.md");
            }
        }
    }
}
