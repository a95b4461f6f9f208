//! Describes the syntax errors of TOML files that people edit.

use crate::secret::without_tickets;

/// Returns the line and the cause of an error, in one line. The text of that line is left out, because it may contain a
/// ticket.
pub fn describe_syntax_error(text: &str, error: &toml::de::Error) -> String {
    let start = text.floor_char_boundary(error.span().map_or(0, |span| span.start));
    let (before, after) = text.split_at(start);
    let line_start = before.rfind('\n').map_or(0, |end| end + 1);
    let line_end = after.find('\n').map_or(text.len(), |end| start + end);

    let reason = pasted_character(&text[line_start..line_end]);
    let reason = reason.unwrap_or_else(|| without_tickets(error.message()).replace('\n', "; "));
    format!("line {}: {reason}", before.matches('\n').count() + 1)
}

/// Describes the first character outside of strings and comments that looks like one of TOML's, or is invisible. Web
/// pages and word processors put them into text.
fn pasted_character(line: &str) -> Option<String> {
    let mut quote = None;
    let mut is_escaped = false;
    for (c, column) in line.chars().zip(1..) {
        if let Some(open) = quote {
            if c == open && !is_escaped {
                quote = None;
            }
            is_escaped = open == '"' && c == '\\' && !is_escaped;
            continue;
        }

        let (name, remedy) = match c {
            '#' => return None,
            '"' | '\'' => {
                quote = Some(c);
                continue;
            }
            '\u{a0}' | '\u{2007}' | '\u{202f}' => {
                ("a no-break space", "replace it with a plain space")
            }
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => {
                ("an invisible character", "remove it")
            }
            '\u{2018}'..='\u{201f}' | '\u{ab}' | '\u{bb}' => {
                ("a typographic quote", "replace it with \"")
            }
            _ if c.is_whitespace() && !c.is_ascii() => {
                ("an unusual space", "replace it with a plain space")
            }
            _ => continue,
        };
        return Some(format!(
            "column {column} has {name} (U+{:04X}): {remedy}",
            u32::from(c)
        ));
    }
    None
}
