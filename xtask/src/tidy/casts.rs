//! Checks that no code makes one kind of id from the bytes of another, as in `VmId(disk.0)`.

use super::Finding;
use super::lexer::{Kind, Token};
use super::tree::Tree;
use anyhow::Result;

const IDS: &[&str] = &[
    "DiskId",
    "EntryId",
    "OperationId",
    "PointId",
    "PointMark",
    "VmId",
];
/// File with the conversions between the id of a VM and that of its own disk.
const CONVERSIONS: &str = "crates/blixard-core/src/ids.rs";

pub(super) fn check(tree: &Tree) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for file in tree.rust_below("crates/") {
        for (at, token) in file.tokens.iter().enumerate() {
            let is_id = IDS.iter().any(|id| token.is_word(id));
            if is_id && file.path != CONVERSIONS && is_first_field(&file.tokens[at + 1..]) {
                findings.push(Finding {
                    file: file.path.clone(),
                    line: token.line,
                    rule: "casts",
                    message: "an id is made from the bytes of another: use a named conversion"
                        .to_owned(),
                });
            }
        }
    }
    Ok(findings)
}

/// Returns true if the tokens begin with `(value.0)`.
fn is_first_field(tokens: &[Token]) -> bool {
    let [open, rest @ ..] = tokens else {
        return false;
    };
    let Some(end) = rest.iter().position(|token| token.is_mark(')')) else {
        return false;
    };
    let [.., dot, field] = &rest[..end] else {
        return false;
    };
    let has_call = rest[..end].iter().any(|token| token.is_mark('('));
    open.is_mark('(')
        && !has_call
        && dot.is_mark('.')
        && field.kind == Kind::Literal("0".to_owned())
}
