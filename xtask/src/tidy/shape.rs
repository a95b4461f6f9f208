//! Checks the length and name of files, the documentation at their head, and text that marks unfinished code.

use super::Finding;
use super::tree::{TextFile, Tree};
use anyhow::Result;

/// Largest number of lines of a file that does not give a reason for its length.
const LINES_MAX: usize = 800;
/// Beginning of that reason, in a `//!` comment.
const LONG_BECAUSE: &str = "Long because";
/// File and module names that do not describe the content, so that unrelated code collects there.
const VAGUE_NAMES: &[&str] = &[
    "types", "common", "util", "utils", "helper", "helpers", "misc", "manager",
];
/// Text that marks unfinished code. It is split here, so that the rule does not find this file.
const UNFINISHED: &[&str] = &[
    concat!("todo", "!("),
    concat!("unimplemented", "!("),
    concat!("not implemented", " yet"),
    concat!("not yet", " implemented"),
];

pub(super) fn check(tree: &Tree) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for file in &tree.files {
        unfinished(file, &mut findings);
        if file.is_rust() {
            length(file, &mut findings);
            head(file, &mut findings);
            names(file, &mut findings);
        }
    }
    Ok(findings)
}

fn finding(file: &TextFile, line: usize, rule: &'static str, message: String) -> Finding {
    Finding {
        file: file.path.clone(),
        line,
        rule,
        message,
    }
}

/// Returns the `//!` comment at the head of a file.
fn inner_documentation(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .take_while(|line| line.starts_with("//") || line.trim().is_empty())
        .filter_map(|line| line.strip_prefix("//!"))
}

fn length(file: &TextFile, findings: &mut Vec<Finding>) {
    let lines = file.text.lines().count();
    if lines > LINES_MAX && !inner_documentation(&file.text).any(|line| line.contains(LONG_BECAUSE))
    {
        let message = format!(
            "{lines} lines, more than {LINES_MAX}: split the file, or begin it with the reason: `//! {LONG_BECAUSE} ...`"
        );
        findings.push(finding(file, 0, "length", message));
    }
}

/// Checks that the root file of a crate or module describes its content.
fn head(file: &TextFile, findings: &mut Vec<Finding>) {
    let name = file.path.rsplit('/').next().unwrap_or_default();
    let is_module_root = matches!(name, "lib.rs" | "main.rs" | "mod.rs");
    if is_module_root && inner_documentation(&file.text).all(|line| line.trim().is_empty()) {
        let message = "begin the file with a `//!` comment that describes the module".to_owned();
        findings.push(finding(file, 0, "head", message));
    }
}

fn names(file: &TextFile, findings: &mut Vec<Finding>) {
    let advice =
        |name: &str| format!("`{name}` does not describe the content: name it after its task");
    for window in file
        .tokens
        .windows(2)
        .filter(|window| window[0].is_word("mod"))
    {
        if let Some(name) = window[1].word().filter(|name| VAGUE_NAMES.contains(name)) {
            findings.push(finding(file, window[1].line, "names", advice(name)));
        }
    }
    // No `mod` declares the file of an integration test or an example, so the file's own name is checked as well.
    let stem = file
        .path
        .trim_end_matches(".rs")
        .rsplit('/')
        .next()
        .unwrap_or_default();
    if VAGUE_NAMES.contains(&stem) {
        findings.push(finding(file, 0, "names", advice(stem)));
    }
}

fn unfinished(file: &TextFile, findings: &mut Vec<Finding>) {
    for (line, text) in (1..).zip(file.text.lines()) {
        let text = text.to_lowercase();
        for word in UNFINISHED.iter().filter(|word| text.contains(**word)) {
            findings.push(finding(
                file,
                line,
                "unfinished",
                format!("`{word}`: finish the code, or return a clear error"),
            ));
        }
    }
}
