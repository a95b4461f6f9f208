//! Reads `.env` and the files of `env_file`, by Compose's rules for quotes, comments and variables.
//!
//! Any part of such a file may be a part of a password. So a message has the line, and nothing of its content.

use super::findings::{Position, Translated};
use super::interpolation::{ExpansionError, expand};
use super::reader::{Reader, Variables};
use super::tree::NODE_BYTES;

/// Adds the variables of a file to `found`. A `$NAME` in a value is a variable of the reader, else one of `further`, else
/// one of `found`.
pub(super) fn read(
    reader: &mut Reader<'_>,
    text: &str,
    start: &Position,
    found: &mut Variables,
    further: &Variables,
) -> Translated {
    let mut scanner = Scanner {
        rest: text,
        position: start.clone(),
    };
    while scanner.skip_to_statement() {
        let position = scanner.position.clone();
        let name = scanner.name()?;
        let value = match scanner.value()? {
            RawValue::Inherited => match reader.variables.get(name).or(further.get(name)) {
                Some(value) => value.clone(),
                None => continue,
            },
            RawValue::Literal(text) => text,
            RawValue::Template(template) => {
                let layers = [&reader.variables, further, &*found];
                let lookup = |name: &str| layers.iter().find_map(|layer| layer.get(name));
                let expansion = expand(&template, &lookup).map_err(|error| match error {
                    ExpansionError::Required { .. } => {
                        position.finding("the value needs a variable that is not set")
                    }
                    other => position.finding(other),
                })?;
                if !expansion.unset.is_empty() {
                    reader.findings.note(position.finding(
                        "a `$` names a variable that is not set; single quotes keep a plain `$`",
                    ));
                }
                expansion.text
            }
        };
        reader.budget.spend(NODE_BYTES + value.len(), &position)?;
        found.insert(name.to_owned(), value);
    }
    Ok(())
}

/// Adds the variables of a file with `format: raw`, in which a value is the rest of its line.
pub(super) fn read_raw(
    reader: &mut Reader<'_>,
    text: &str,
    start: &Position,
    found: &mut Variables,
) -> Translated {
    for line in text.lines().map(str::trim_start) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = match (line.split_once('='), reader.variables.get(line)) {
            (Some(assignment), _) => assignment,
            (None, Some(inherited)) => (line, inherited.as_str()),
            (None, None) => continue,
        };
        reader.budget.spend(NODE_BYTES + value.len(), start)?;
        found.insert(name.to_owned(), value.to_owned());
    }
    Ok(())
}

/// A value before the replacement of its variables.
enum RawValue {
    /// The line has only a name, so the value is that of the environment.
    Inherited,
    Literal(String),
    Template(String),
}

struct Scanner<'a> {
    rest: &'a str,
    position: Position,
}

impl<'a> Scanner<'a> {
    fn advance(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(bytes);
        self.position.line += taken.matches('\n').count();
        self.rest = rest;
        taken
    }

    /// Takes the text before the first character for which `is_end` holds.
    fn take_until(&mut self, is_end: fn(char) -> bool) -> &'a str {
        self.advance(self.rest.find(is_end).unwrap_or(self.rest.len()))
    }

    fn skip_blanks(&mut self) {
        self.take_until(|c| c != ' ' && c != '\t');
    }

    /// Skips empty lines and comments. Returns false at the end of the file.
    fn skip_to_statement(&mut self) -> bool {
        loop {
            self.take_until(|c| !c.is_whitespace());
            if !self.rest.starts_with('#') {
                return !self.rest.is_empty();
            }
            self.take_until(|c| c == '\n');
        }
    }

    fn name(&mut self) -> Translated<&'a str> {
        if let Some(rest) = self.rest.strip_prefix("export")
            && rest.starts_with([' ', '\t'])
        {
            self.rest = rest;
            self.skip_blanks();
        }
        let name = self.take_until(|c| !c.is_alphanumeric() && !"_.-[]".contains(c));
        self.skip_blanks();
        if name.is_empty() || !self.rest.is_empty() && !self.rest.starts_with(['=', ':', '\n']) {
            return Err(self.position.finding("expected NAME=VALUE"));
        }
        Ok(name)
    }

    fn value(&mut self) -> Translated<RawValue> {
        if !self.rest.starts_with(['=', ':']) {
            return Ok(RawValue::Inherited);
        }
        self.advance(1);
        self.skip_blanks();

        if self.rest.starts_with('\'') {
            return Ok(RawValue::Literal(self.quoted('\'')?));
        }
        if self.rest.starts_with('"') {
            return Ok(RawValue::Template(unescape(&self.quoted('"')?)));
        }
        let line = self.take_until(|c| c == '\n');
        let value = line.split(" #").next().unwrap_or_default();
        Ok(RawValue::Template(value.trim_end().to_owned()))
    }

    /// Takes a value in quotes, which may have several lines. Of its escapes, this resolves only those of the quote.
    fn quoted(&mut self, quote: char) -> Translated<String> {
        let mut text = String::new();
        let mut characters = self.rest.char_indices().skip(1);
        while let Some((index, character)) = characters.next() {
            if character == quote {
                self.advance(index + 1);
                return Ok(text);
            }
            if character != '\\' {
                text.push(character);
                continue;
            }
            match characters.next() {
                Some((_, escaped)) if escaped == quote => text.push(quote),
                Some((_, escaped)) => text.extend(['\\', escaped]),
                None => break,
            }
        }
        Err(self.position.finding("the value lacks its closing quote"))
    }
}

/// Resolves the escapes of a value in double quotes. `\$` becomes `$$`, which the replacement of variables turns into `$`.
fn unescape(mut rest: &str) -> String {
    let mut text = String::new();
    while let Some((before, after)) = rest.split_once('\\') {
        text += before;
        if let Some(digits) = after.strip_prefix('0').and_then(|after| after.get(..3))
            && let Ok(code) = u8::from_str_radix(digits, 8)
        {
            text.push(code.into());
            rest = &after[4..];
            continue;
        }

        let replacement = match after.chars().next() {
            Some('a') => "\x07",
            Some('b') => "\x08",
            Some('f') => "\x0c",
            Some('n') => "\n",
            Some('r') => "\r",
            Some('t') => "\t",
            Some('v') => "\x0b",
            Some('\\') => "\\",
            Some('$') => "$$",
            _ => {
                text.push('\\');
                rest = after;
                continue;
            }
        };
        text += replacement;
        rest = &after[1..];
    }
    text + rest
}
