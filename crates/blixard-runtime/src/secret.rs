//! Removes tickets, which hold secrets, from errors, logs and output.

use std::fmt;

use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::Value;

/// Beginning of each ticket.
const PREFIX: &str = "blixard";
/// Minimum length of a ticket after its prefix. No other word with this prefix is as long.
const TICKET_CHARS_MIN: usize = 24;
/// Length of the longest ids and hashes. A longer word in base32 is a ticket with a missing or mistyped prefix.
const ID_CHARS_MAX: usize = 64;

/// Value that may contain tickets. Its text and its serialized form leave them out, so that no error, log line or
/// output shows them.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Redacted<T>(pub T);

impl<T: fmt::Display> fmt::Display for Redacted<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&without_tickets(&self.0.to_string()))
    }
}

impl<T: fmt::Debug> fmt::Debug for Redacted<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&without_tickets(&format!("{:?}", self.0)))
    }
}

impl<T: Serialize> Serialize for Redacted<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let value = serde_json::to_value(&self.0).map_err(S::Error::custom)?;
        redact(value).serialize(serializer)
    }
}

fn redact(value: Value) -> Value {
    match value {
        Value::String(text) => Value::String(without_tickets(&text)),
        Value::Array(items) => Value::Array(items.into_iter().map(redact).collect()),
        Value::Object(fields) => Value::Object(
            fields
                .into_iter()
                .map(|(name, value)| (without_tickets(&name), redact(value)))
                .collect(),
        ),
        value => value,
    }
}

/// Returns the text with each ticket replaced, mistyped ones included. Their secrets must not reach errors and logs.
pub fn without_tickets(text: &str) -> String {
    let is_outside = |c: char| !c.is_ascii_alphanumeric();
    let mut shown = String::with_capacity(text.len());
    // True after a ticket, until a blank or quote. A mistyped character or a line break splits a ticket.
    let mut is_in_ticket = false;
    // True if the last word was a part of a ticket. Mail may put blanks and `>` between the parts.
    let mut follows_ticket = false;
    // Each piece is a word and the character after it.
    for piece in text.split_inclusive(is_outside) {
        let word = piece.trim_end_matches(is_outside);
        // The letter after a backslash belongs to an escape such as `\n`, which JSON needs whole.
        let escape = usize::from(shown.ends_with('\\'));
        let continues = is_in_ticket || (follows_ticket && is_base32(word));
        let ticket = ticket_in(word, continues).map(|start| start.max(escape));
        follows_ticket = ticket.is_some() || (follows_ticket && word.len() <= escape);
        shown.push_str(&word[..ticket.unwrap_or(word.len())]);
        if ticket.is_some() {
            shown.push_str("(a ticket)");
        }
        shown.push_str(&piece[word.len()..]);
        is_in_ticket = (is_in_ticket || ticket.is_some()) && !piece.ends_with([' ', '"', '\'']);
    }
    shown
}

/// Returns the position in a word at which a ticket begins, or the rest of one if `is_in_ticket` is true.
fn ticket_in(word: &str, is_in_ticket: bool) -> Option<usize> {
    if word.len() < TICKET_CHARS_MIN {
        return None;
    }
    if let Some(start) = word.to_ascii_lowercase().find(PREFIX)
        && word.len() - start >= PREFIX.len() + TICKET_CHARS_MIN
    {
        return Some(start);
    }

    // Long names have letters only.
    let has_digit = word.bytes().any(|byte| byte.is_ascii_digit());
    let is_part = is_in_ticket || (word.len() > ID_CHARS_MAX && is_base32(word) && has_digit);
    if is_part { Some(0) } else { None }
}

fn is_base32(word: &str) -> bool {
    word.bytes()
        .all(|byte| matches!(byte, b'a'..=b'z' | b'A'..=b'Z' | b'2'..=b'7'))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn tickets_are_left_out_and_other_words_stay() {
        let ticket = format!("blixardshare{}", "a2b3c4d5".repeat(9));
        assert_eq!(
            without_tickets(&format!("peers = \"{ticket}\", blixard-node")),
            "peers = \"(a ticket)\", blixard-node"
        );
        let hash = "0123456789abcdef".repeat(4);
        let name = "name".repeat(30);
        for text in [
            "`blixard vm list` of blixard",
            "größer: /a/b\n",
            &format!("{hash} {name}"),
        ] {
            assert_eq!(without_tickets(text), text);
        }
    }

    #[test]
    fn a_mistyped_ticket_is_left_out_too() {
        let ticket = format!("blixard{}", "a2b3c4d5".repeat(16));
        let (begin, end) = ticket.split_at(90);
        for text in [
            ticket.to_ascii_uppercase(),
            ticket.replacen('b', "B", 1),
            ticket[3..].to_owned(),
            ticket.replacen("li", "il", 1),
            format!("{begin}-{end}"),
            format!("{begin}\n{end}"),
            format!("{begin} {end}"),
            format!("{begin}\\n> {end}"),
            format!("\"{begin}\\r\\n{end}\""),
        ] {
            let shown = without_tickets(&format!("read {text} 10.0.0.1:7001"));
            assert!(
                !shown.to_ascii_lowercase().contains("a2b3"),
                "{text}: {shown}"
            );
            assert!(
                shown.starts_with("read ") && shown.ends_with(" 10.0.0.1:7001"),
                "{text}: {shown}"
            );
        }
    }

    #[test]
    fn no_form_of_a_redacted_value_has_a_ticket() {
        let ticket = format!("blixard{}", "a2b3c4d5".repeat(12));
        assert_eq!(Redacted(&ticket).to_string(), "(a ticket)");
        assert_eq!(
            format!("{:?}", Redacted(Some(&ticket))),
            "Some(\"(a ticket)\")"
        );
        let value = serde_json::json!({ "peers": [ticket, "a:1"], "id": 1 });
        let shown = serde_json::to_value(Redacted(value)).unwrap();
        assert_eq!(
            shown,
            serde_json::json!({ "peers": ["(a ticket)", "a:1"], "id": 1 })
        );
    }
}
