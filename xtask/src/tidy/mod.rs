//! Checks rules that the compiler cannot enforce: dependencies between crates and between their modules, one
//! module per effect, and the names, sizes and documentation of files.
//!
//! Each rule reads a [`Tree`] of the sources below a root and returns findings. Rules do not change files or run
//! programs, except `licences`, which asks cargo for the packages. The tests plant a violation of every rule, and check
//! that the real tree has none. When a rule must change, change it here, in the commit that needs it.

mod casts;
mod crates;
mod cycles;
mod documents;
mod effects;
mod features;
mod formats;
mod lexer;
mod licences;
mod modules;
mod paths;
mod protocols;
mod purity;
mod shape;
mod topics;
mod tree;
mod tuples;
mod vocabulary;

use anyhow::{Result, bail};
use std::fmt;
use std::path::Path;
use tree::Tree;

/// A violation of a rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// Path of the file, relative to the root.
    pub file: String,
    /// Line number, counted from 1; 0 means the whole file.
    pub line: usize,
    /// Short name of the rule.
    pub rule: &'static str,
    /// Description of the problem and its solution.
    pub message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            file,
            line,
            rule,
            message,
        } = self;
        if *line == 0 {
            write!(formatter, "{file}: {message} [{rule}]")
        } else {
            write!(formatter, "{file}:{line}: {message} [{rule}]")
        }
    }
}

/// Returns all violations in the tree below `root`, sorted by file and line.
pub fn check(root: &Path) -> Result<Vec<Finding>> {
    let tree = Tree::read(root)?;
    let mut findings = Vec::new();
    let rules = [
        casts::check,
        crates::check,
        features::check,
        modules::check,
        cycles::check,
        effects::check,
        purity::check,
        shape::check,
        documents::check,
        formats::check,
        protocols::check,
        topics::check,
        tuples::check,
        vocabulary::check,
    ];
    for rule in rules {
        findings.extend(rule(&tree)?);
    }
    findings.sort();
    findings.dedup();
    Ok(findings)
}

/// Returns every package of the workspace at `root` whose licence, or number of versions, `deny.toml` does not allow.
pub fn check_packages(root: &Path) -> Result<Vec<Finding>> {
    licences::check(root)
}

/// `cargo xtask tidy`: checks all rules on the workspace and prints the findings. The error contains their number.
pub fn run(root: &Path) -> Result<()> {
    let findings = [check(root)?, check_packages(root)?].concat();
    for finding in &findings {
        println!("{finding}");
    }
    if !findings.is_empty() {
        bail!("tidy has {} findings", findings.len());
    }
    Ok(())
}
