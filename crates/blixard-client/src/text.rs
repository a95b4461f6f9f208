//! Pieces of messages for people that the library and the command line share.

/// Escapes control characters and characters that change the direction of text. So text from other sources cannot move
/// the cursor or reorder what the user reads.
pub fn clean(text: &str) -> String {
    let mut cleaned = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() || changes_direction(character) {
            cleaned.extend(character.escape_default());
        } else {
            cleaned.push(character);
        }
    }
    cleaned
}

fn changes_direction(character: char) -> bool {
    matches!(character, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Joins items with commas.
pub(crate) fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let texts = Vec::from_iter(items.into_iter().map(|item| item.to_string()));
    texts.join(", ")
}

/// Returns a warning if a value has a placeholder that a shell or Compose would replace. It quotes no part of the value.
pub fn warning_about_placeholder(name: &str, value: &str) -> Option<String> {
    let (_, rest) = value.split_once("${")?;
    if !rest.contains('}') {
        return None;
    }
    Some(format!(
        "the variable {name} has a ${{...}}, which is not replaced: the workload gets that text"
    ))
}
