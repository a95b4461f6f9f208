//! Checks that each value has a statement of its own: `let (a, b) = (x, y);` makes the reader count positions.
//!
//! A tuple that a function returns may be taken apart, and `if let` or `let else` may match several values at once.

use super::Finding;
use super::lexer::Token;
use super::tree::Tree;
use anyhow::Result;

pub(super) fn check(tree: &Tree) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for file in tree.rust_below("") {
        for (at, token) in file.tokens.iter().enumerate() {
            if token.is_mark('(') && begins_tuple_assignment(&file.tokens, at) {
                findings.push(Finding {
                    file: file.path.clone(),
                    line: token.line,
                    rule: "tuples",
                    message: "a tuple assigns several values: give each its own statement"
                        .to_owned(),
                });
            }
        }
    }
    Ok(findings)
}

/// Returns true if the tokens from `at` on are `(a, b) = (x, y)`, with or without a type, and end their statement.
fn begins_tuple_assignment(tokens: &[Token], at: usize) -> bool {
    let begins_statement = |before: &Token| {
        before.is_word("let")
            || [';', '{', '}', '>', '|']
                .into_iter()
                .any(|mark| before.is_mark(mark))
    };
    if !tokens[..at].last().is_some_and(begins_statement) {
        return false;
    }

    let Some(mut rest) = after_tuple(&tokens[at..]) else {
        return false;
    };
    if let Some(after_type) = after_mark(rest, ':').and_then(after_tuple) {
        rest = after_type;
    }
    let Some(rest) = after_mark(rest, '=').and_then(after_tuple) else {
        return false;
    };
    [';', ',', '}', ')']
        .into_iter()
        .any(|end| after_mark(rest, end).is_some())
}

fn after_mark(tokens: &[Token], mark: char) -> Option<&[Token]> {
    let (first, rest) = tokens.split_first()?;
    first.is_mark(mark).then_some(rest)
}

/// Returns the tokens after a tuple, if the tokens begin with one.
fn after_tuple(tokens: &[Token]) -> Option<&[Token]> {
    let inside = after_mark(tokens, '(')?;
    let mut depth = 0_usize;
    let mut has_comma = false;
    for (at, token) in inside.iter().enumerate() {
        let is_any = |marks: [char; 3]| marks.into_iter().any(|mark| token.is_mark(mark));
        if is_any(['(', '[', '{']) {
            depth += 1;
        } else if is_any([')', ']', '}']) {
            if depth == 0 {
                return has_comma.then_some(&inside[at + 1..]);
            }
            depth -= 1;
        } else if depth == 0 && token.is_mark(',') {
            has_comma = true;
        }
    }
    None
}
