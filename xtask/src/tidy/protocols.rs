//! Compares `docs/internals/protocols.md` with the code: protocols, headers, sections of a snapshot, and requests between members
//! with their roles. Each must be in both, so that the page is enough for another implementation.
//!
//! Requests of the control API are left to `docs/openapi.json`, which the program generates.

use super::Finding;
use super::lexer::{Kind, Token};
use super::tree::Tree;
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};

const PAGE: &str = "docs/internals/protocols.md";
/// Crate whose headers are private between the dashboard's pages and their server.
const DASHBOARD: &str = "crates/blixard-ui/";
const HEADER_PREFIX: &str = "x-blixard-";

pub(super) fn check(tree: &Tree) -> Result<Vec<Finding>> {
    let page = tree
        .files
        .iter()
        .find(|file| file.path == PAGE)
        .map_or("", |file| &file.text);
    let documented = documented(page);
    let finding = |file: &str, line, message| Finding {
        file: file.to_owned(),
        line,
        rule: "protocols",
        message,
    };

    let mut findings = Vec::new();
    let mut defined = BTreeSet::new();
    for file in tree
        .rust_below("crates/")
        .filter(|file| file.path.contains("/src/") && !file.is_test)
    {
        for (line, item) in items(&file.path, &file.tokens) {
            if !documented.contains_key(&item) {
                findings.push(finding(
                    &file.path,
                    line,
                    format!("add the {item} to {PAGE}"),
                ));
            }
            defined.insert(item);
        }
    }

    for (item, line) in documented
        .into_iter()
        .filter(|(item, _)| !defined.contains(item))
    {
        findings.push(finding(PAGE, line, format!("the code has no {item}")));
    }
    Ok(findings)
}

/// Returns the items of the page, each with its line.
fn documented(page: &str) -> BTreeMap<String, usize> {
    let mut items = BTreeMap::new();
    let mut head: Vec<&str> = Vec::new();
    for (number, line) in (1..).zip(page.lines()) {
        let headers = in_backticks(line).filter(|name| name.starts_with(HEADER_PREFIX));
        items.extend(headers.map(|name| (format!("header `{name}`"), number)));

        let cells: Vec<&str> = line
            .strip_prefix('|')
            .into_iter()
            .flat_map(|row| row.split('|'))
            .map(str::trim)
            .collect();
        if head.is_empty() || cells.is_empty() {
            head = cells;
            continue;
        }
        for name in in_backticks(cells[0]) {
            let item = match (&head[..], &cells[..], name.split_once(' ')) {
                (["protocol", ..], ..) => format!("protocol `{name}`"),
                (["section", ..], ..) => format!("snapshot section `{name}`"),
                (["request", "role", ..], [_, role, ..], Some((method, path))) => {
                    request(method, path, role)
                }
                _ => continue,
            };
            items.insert(item, number);
        }
    }
    items
}

fn in_backticks(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Describes a request between members, without its query and the names of its parameters.
fn request(method: &str, path: &str, role: &str) -> String {
    let parts = path.split('?').next().unwrap_or_default().split('/');
    let path = parts
        .map(|part| if part.starts_with('{') { "{}" } else { part })
        .collect::<Vec<_>>()
        .join("/");
    let role = if role.is_empty() {
        "none".to_owned()
    } else {
        role.to_lowercase()
    };
    format!("request `{method} {path}` with role {role}")
}

/// Returns the items that a source file defines, each with its line.
fn items(path: &str, tokens: &[Token]) -> Vec<(usize, String)> {
    let mut items = Vec::new();
    // Method and role of the last `route(...)`, to which a following `.about(...)` belongs.
    let mut last_route = None;
    for (at, token) in tokens
        .iter()
        .enumerate()
        .filter(|(_, token)| !token.is_test)
    {
        let item = match &tokens[at..] {
            [name, open, field, _, value, ..]
                if name.is_word("Section") && open.is_mark('{') && field.is_word("name") =>
            {
                let name = text(value).filter(|_| path.starts_with("crates/blixard-core/"));
                name.map(|name| format!("snapshot section `{name}`"))
            }
            [name, open, arguments @ ..] if name.is_word("route") && open.is_mark('(') => {
                last_route =
                    route(arguments).filter(|_| path.starts_with("crates/blixard-node/src/api/"));
                let for_members = last_route.filter(|(_, path, _)| !path.starts_with("/v1/"));
                for_members.map(|(method, path, role)| request(method, path, role))
            }
            [dot, name, _, _, _, value, ..] if dot.is_mark('.') && name.is_word("about") => {
                last_route
                    .zip(text(value))
                    .map(|((method, _, role), path)| request(method, path, role))
            }
            _ => literal(path, token),
        };
        items.extend(item.map(|item| (token.line, item)));
    }
    items
}

/// Returns the item that a literal names: a header, or a protocol of the transport.
fn literal(path: &str, token: &Token) -> Option<String> {
    let Kind::Literal(literal) = &token.kind else {
        return None;
    };
    if let Some(name) = literal
        .strip_prefix("b\"")
        .filter(|_| path == "crates/blixard-transport/src/protocol.rs")
    {
        return Some(format!("protocol `{}`", name.trim_end_matches('"')));
    }
    let name = text(token)
        .filter(|name| name.starts_with(HEADER_PREFIX) && !path.starts_with(DASHBOARD))?;
    Some(format!("header `{name}`"))
}

/// Reads method, path and role from arguments such as `Some(Admin), Method::GET, "/path"`.
fn route(arguments: &[Token]) -> Option<(&str, &str, &str)> {
    let mut arguments = arguments.split(|token| token.is_mark(','));
    let mut last_word = || arguments.next()?.iter().rev().find_map(Token::word);
    let role = last_word()?;
    let method = last_word()?;
    Some((method, text(arguments.next()?.first()?)?, role))
}

/// Returns the content of a plain string literal.
fn text(token: &Token) -> Option<&str> {
    let Kind::Literal(literal) = &token.kind else {
        return None;
    };
    literal.strip_prefix('"')?.strip_suffix('"')
}
