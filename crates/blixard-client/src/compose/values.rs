//! Reads the values that have a syntax of their own: times, sizes, commands and paths in a container.

use blixard_core::{Mebibytes, Rpo};

use super::findings::{Findings, Translated};
use super::tree::{Node, Value};

/// Units of a time, each with its length in seconds.
const TIME_UNITS: [(&str, f64); 7] = [
    ("ns", 1e-9),
    ("us", 1e-6),
    ("µs", 1e-6),
    ("ms", 1e-3),
    ("s", 1.0),
    ("m", 60.0),
    ("h", 3600.0),
];
/// Units of a size, each 1024 times the one before.
const SIZE_UNITS: [&str; 5] = ["", "k", "m", "g", "t"];

fn is_of_number(character: char) -> bool {
    character.is_ascii_digit() || character == '.'
}

/// Reads a time such as `1m30s`, and rounds it up to whole seconds.
pub(super) fn time(node: &Node) -> Translated<Rpo> {
    let time =
        seconds(node.text()?).and_then(|seconds| format!("{}s", seconds.ceil()).parse().ok());
    time.ok_or_else(|| node.is_not("a time of at most 24h, such as 10s or 1m30s"))
}

fn seconds(mut rest: &str) -> Option<f64> {
    if rest == "0" {
        return Some(0.0);
    }
    let mut sum = 0.0;
    loop {
        let (number, after) = rest.split_at(rest.find(|c| !is_of_number(c))?);
        let (unit, after) = after.split_at(after.find(is_of_number).unwrap_or(after.len()));
        let (_, unit_s) = TIME_UNITS.iter().find(|(name, _)| *name == unit)?;
        sum += number.parse::<f64>().ok()? * unit_s;
        if after.is_empty() {
            return Some(sum);
        }
        rest = after;
    }
}

/// Reads a size such as `512m` or `1.5gb`, and rounds it up to whole MiB. A number without a unit counts bytes.
pub(super) fn size(node: &Node) -> Translated<Mebibytes> {
    let text = node.text()?.to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(|c| !is_of_number(c)).unwrap_or(text.len()));
    let unit = unit.trim().trim_end_matches('b').trim_end_matches('i');
    let power = SIZE_UNITS.iter().position(|name| *name == unit);
    let (Ok(number), Some(power)) = (number.parse::<f64>(), power) else {
        return Err(node.is_not("a size, such as 512m or 2g"));
    };
    let mib = number * 1024_f64.powi(power as i32 - 2);
    Ok(Mebibytes(mib.ceil() as u64))
}

/// Reads an absolute path in a container. Returns it without empty parts, `.` and a slash at its end.
pub(super) fn container_path(node: &Node) -> Translated<String> {
    let text = node.text()?;
    let parts = Vec::from_iter(text.split('/').filter(|part| !matches!(*part, "" | ".")));
    if !text.starts_with('/') || parts.contains(&"..") || text.contains(char::is_control) {
        return Err(node.is_not("an absolute path in the container"));
    }
    Ok(format!("/{}", parts.join("/")))
}

/// Reads a command: a list, or a line whose words are split as by a shell.
pub(super) fn command(node: &Node, findings: &mut Findings) -> Translated<Vec<String>> {
    let Value::Text(line) = &node.value else {
        return node.texts();
    };
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut open_quote = None;
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match (character, open_quote) {
            ('\\', None | Some('"')) => {
                let escaped = match characters.next() {
                    Some('n') => '\n',
                    Some('t') => '\t',
                    Some(other) => other,
                    None => return Err(node.finding("the command ends with a backslash")),
                };
                word.get_or_insert_default().push(escaped);
            }
            (_, Some(quote)) if character == quote => open_quote = None,
            ('"' | '\'', None) => {
                open_quote = Some(character);
                word.get_or_insert_default();
            }
            (' ' | '\t' | '\r' | '\n', None) => words.extend(word.take()),
            (';' | '&' | '|' | '<' | '>', None) => {
                findings.note(node.finding(
                    "as under Docker, no shell runs the command, and it ends before its first `;`, `&`, `|`, `<` or `>`",
                ));
                // The digit of `2>file` belongs to the redirection.
                word.take_if(|word| {
                    character == '>' && word.starts_with(|c: char| c.is_ascii_digit())
                });
                break;
            }
            _ => word.get_or_insert_default().push(character),
        }
    }
    if open_quote.is_some() {
        return Err(node.finding("the command lacks a closing quote"));
    }
    words.extend(word);
    Ok(words)
}
