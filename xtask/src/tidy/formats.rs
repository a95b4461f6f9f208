//! Compares the types that nodes store or send with their recorded definitions.
//!
//! Other releases read these types, so a new field or a moved variant can break an upgrade although all tests pass
//! within one release. The record makes each such change a deliberate one.

use super::Finding;
use super::lexer::{Kind, Token};
use super::tree::Tree;
use anyhow::{Context, Result};
use std::collections::BTreeSet;

const RECORD: &str = "xtask/formats.toml";
/// Code whose types may gain fields at any time. `crates/blixard/tests/released.rs` checks that they lose none.
const EXEMPT: &[&str] = &[
    "crates/blixard/",
    "crates/blixard-agent/src/network/config.rs",
    "crates/blixard-agent/src/trash/config.rs",
    "crates/blixard-api/src/views",
    "crates/blixard-client/",
    // Other tools write the settings of containers.
    "crates/blixard-containers/src/settings.rs",
    "crates/blixard-images/",
    "crates/blixard-node/src/api/handlers/",
    "crates/blixard-node/src/api/messages/",
    "crates/blixard-node/src/api/routing/",
    "crates/blixard-node/src/api/services/",
    "crates/blixard-node/src/api/state/",
    "crates/blixard-node/src/config",
    // These are the answers of identity providers.
    "crates/blixard-oidc/",
    "crates/blixard-telemetry/src/logs/config.rs",
];

#[derive(Default, serde::Deserialize)]
struct Record {
    types: BTreeSet<String>,
}

pub(super) fn check(tree: &Tree) -> Result<Vec<Finding>> {
    let record = tree
        .files
        .iter()
        .find(|file| file.path == RECORD)
        .map(|file| toml::from_str::<Record>(&file.text));
    let recorded = record
        .transpose()
        .with_context(|| format!("read {RECORD}"))?
        .unwrap_or_default()
        .types;
    let finding = |file: &str, line, message| Finding {
        file: file.to_owned(),
        line,
        rule: "formats",
        message,
    };
    let mut findings = Vec::new();
    let mut gone = recorded.clone();
    let is_checked = |path: &str| {
        path.contains("/src/") && !EXEMPT.iter().any(|exempt| path.starts_with(exempt))
    };
    for file in tree
        .rust_below("crates/")
        .filter(|file| !file.is_test && is_checked(&file.path))
    {
        for (line, definition) in definitions(&file.tokens) {
            gone.remove(&definition);
            if !recorded.contains(&definition) {
                let advice = format!("follow \"Formats\" in CONTRIBUTING.md, then add to {RECORD}");
                findings.push(finding(
                    &file.path,
                    line,
                    format!("new or changed format: {advice}: '{definition}'"),
                ));
            }
        }
    }
    let missing = |definition| {
        finding(
            RECORD,
            0,
            format!("no type has this format any more: '{definition}'"),
        )
    };
    findings.extend(gone.into_iter().map(missing));
    Ok(findings)
}

/// Returns the line and the definition of each type that derives `Serialize` or `Deserialize`.
fn definitions(tokens: &[Token]) -> impl Iterator<Item = (usize, String)> {
    (0..tokens.len()).filter_map(|at| {
        let rest = attribute(&tokens[at..])
            .filter(|name| *name == "derive")
            .map(|_| &tokens[at + 1..])?;
        let (derived, item) = rest.split_at(group_len(rest));
        let is_serde = derived
            .iter()
            .any(|token| token.is_word("Serialize") || token.is_word("Deserialize"));
        (is_serde && !tokens[at].is_test).then(|| (tokens[at].line, definition(item)))
    })
}

/// Returns the name of the attribute that the tokens begin with.
fn attribute(tokens: &[Token]) -> Option<&str> {
    let [hash, bracket, name, ..] = tokens else {
        return None;
    };
    name.word()
        .filter(|_| hash.is_mark('#') && bracket.is_mark('['))
}

/// Returns the number of tokens from an opening bracket to its closing one, and 1 for any other token.
fn group_len(tokens: &[Token]) -> usize {
    let mut depth = 0;
    let closes = |token: &Token| {
        match token.kind {
            Kind::Mark('(' | '[' | '{') => depth += 1,
            Kind::Mark(')' | ']' | '}') => depth -= 1,
            _ => {}
        }
        depth == 0
    };
    tokens
        .iter()
        .position(closes)
        .map_or(tokens.len(), |end| end + 1)
}

/// Formats the first item in one line, without comments, visibility, and attributes other than serde's.
fn definition(tokens: &[Token]) -> String {
    let mut end = 0;
    while end < tokens.len() && !(end > 0 && matches!(tokens[end - 1].kind, Kind::Mark(';' | '}')))
    {
        end += group_len(&tokens[end..]);
    }
    let mut rest = &tokens[..end];
    let mut text = String::new();
    while let [token, after @ ..] = rest {
        let is_scope = |token: &Token| matches!(token.word(), Some("crate" | "super" | "in"));
        let is_scoped = token.is_word("pub")
            && matches!(after, [open, scope, ..] if open.is_mark('(') && is_scope(scope));
        if is_scoped || attribute(rest).is_some_and(|name| name != "serde") {
            rest = &after[group_len(after)..];
            continue;
        }
        rest = after;
        match &token.kind {
            Kind::Word(word) if word == "pub" => {}
            Kind::Word(word) | Kind::Literal(word) => {
                if text.ends_with(|last: char| last.is_alphanumeric() || ",:;]".contains(last))
                    && !text.ends_with("::")
                {
                    text.push(' ');
                }
                text.push_str(word);
            }
            Kind::PathSeparator => text.push_str("::"),
            // The record quotes definitions with the mark of lifetimes.
            Kind::Mark('\'') => {}
            Kind::Mark(mark) => text.push(*mark),
        }
    }
    text.replace(",}", "}").replace(",)", ")")
}
