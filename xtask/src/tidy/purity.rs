//! Checks that `blixard-core` is deterministic and has no effects: it must not use anything that could differ between
//! replicas or that accesses the system.

use super::Finding;
use super::lexer::{Kind, Token};
use super::paths::NamedPath;
use super::tree::{TextFile, Tree};
use anyhow::Result;

const SOURCES: &str = "crates/blixard-core/src/";

/// Names that no path may contain, with the reason.
const FORBIDDEN_NAMES: &[(&[&str], &str)] = &[
    (
        &["HashMap", "HashSet"],
        "its order differs between processes: use BTreeMap or BTreeSet",
    ),
    (&["Instant", "SystemTime"], "pass the time as an argument"),
    (
        &["f32", "f64"],
        "floats can round differently: use integers",
    ),
    (&["async", "await"], "core is synchronous"),
];
/// Modules of the standard library that access the system.
const SYSTEM_MODULES: &[&str] = &["env", "fs", "io", "net", "os", "process", "thread"];
/// Types of these modules that are plain data, so they are allowed.
const DATA_TYPES: &[&str] = &[
    "IpAddr",
    "Ipv4Addr",
    "Ipv6Addr",
    "SocketAddr",
    "SocketAddrV4",
    "SocketAddrV6",
    "AddrParseError",
];

pub(super) fn check(tree: &Tree) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for file in tree.rust_below(SOURCES) {
        let finding = |line: usize, message: String| Finding {
            file: file.path.clone(),
            line,
            rule: "purity",
            message,
        };
        for path in file.paths.iter().filter(|path| !file.in_test(path)) {
            if let Some(reason) = impurity(path) {
                findings.push(finding(
                    path.line,
                    format!("`{}` is not allowed in core: {reason}", path.shown()),
                ));
            }
        }
        for (number, line) in fractions(file) {
            findings.push(finding(
                line,
                format!("the float {number} is not allowed in core: use integers"),
            ));
        }
    }
    Ok(findings)
}

fn impurity(path: &NamedPath) -> Option<&'static str> {
    for (names, reason) in FORBIDDEN_NAMES {
        if path.parts.iter().any(|part| names.contains(&part.as_str())) {
            return Some(reason);
        }
    }
    let parts: Vec<&str> = path.parts.iter().map(String::as_str).collect();
    match parts.as_slice() {
        ["rand" | "getrandom", _, ..] => Some("pass random values as arguments"),
        ["std", module, rest @ ..] if SYSTEM_MODULES.contains(module) => {
            let is_data =
                *module == "net" && rest.first().is_some_and(|name| DATA_TYPES.contains(name));
            (!is_data).then_some("it accesses the system")
        }
        _ => None,
    }
}

/// Returns the numbers with a fraction or an exponent.
fn fractions(file: &TextFile) -> impl Iterator<Item = (&str, usize)> {
    // After a dot, a fraction is a pair of fields, as in `x.0.1`.
    let is_value =
        move |window: &&[Token]| !file.is_test && !window[1].is_test && !window[0].is_mark('.');
    file.tokens
        .windows(2)
        .filter(is_value)
        .filter_map(|window| match &window[1].kind {
            Kind::Literal(literal) => {
                is_fraction(literal).then_some((literal.as_str(), window[1].line))
            }
            _ => None,
        })
}

fn is_fraction(literal: &str) -> bool {
    let is_decimal = !["0x", "0b", "0o"]
        .iter()
        .any(|prefix| literal.starts_with(prefix));
    let digits = literal.trim_start_matches(|c: char| c.is_ascii_digit() || c == '_');
    is_decimal
        && (digits.starts_with(['.', 'e', 'E'])
            || digits.starts_with("f32")
            || digits.starts_with("f64"))
}
