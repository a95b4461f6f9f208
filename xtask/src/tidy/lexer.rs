//! Converts Rust source to one list of tokens, without comments and spaces, so that rules only see code.
//!
//! `proc-macro2` splits the source into trees. This module flattens them, because rules look for tokens that follow
//! each other, and marks code that is compiled only for tests. A documentation comment becomes the attribute
//! `#[doc = "..."]`.

use anyhow::{Result, anyhow};
use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};

/// Kind of a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Kind {
    /// A name or a keyword, without `r#`.
    Word(String),
    /// A number, string or character, as it is written.
    Literal(String),
    /// `::`.
    PathSeparator,
    /// A bracket, or any other punctuation character.
    Mark(char),
}

/// A token with its line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Token {
    pub(super) kind: Kind,
    /// Number of the line on which the token ends, counted from 1.
    pub(super) line: usize,
    /// True within an item that has `#[cfg(test)]` or `#[test]`.
    pub(super) is_test: bool,
}

impl Token {
    pub(super) fn is_mark(&self, mark: char) -> bool {
        self.kind == Kind::Mark(mark)
    }

    pub(super) fn is_word(&self, word: &str) -> bool {
        self.word() == Some(word)
    }

    pub(super) fn word(&self) -> Option<&str> {
        match &self.kind {
            Kind::Word(word) => Some(word),
            _ => None,
        }
    }
}

/// Returns the tokens of a source file.
///
/// # Errors
/// When the text is not Rust, for example because a bracket is not closed.
pub(super) fn tokens(text: &str) -> Result<Vec<Token>> {
    let trees = text.parse::<TokenStream>();
    let trees = trees.map_err(|error| anyhow!("line {}: {error}", error.span().start().line))?;
    let mut tokens = Vec::new();
    flatten(trees, false, &mut tokens);
    Ok(tokens)
}

/// Appends the tokens of some trees, which may be part of an item for tests.
fn flatten(trees: TokenStream, is_in_test: bool, tokens: &mut Vec<Token>) {
    let mut is_test = is_in_test;
    let mut trees = trees.into_iter().peekable();
    while let Some(tree) = trees.next() {
        let span = tree.span();
        let kind = match tree {
            TokenTree::Ident(word) => {
                Kind::Word(word.to_string().trim_start_matches("r#").to_owned())
            }
            TokenTree::Literal(literal) => Kind::Literal(literal.to_string()),
            TokenTree::Punct(mark) => {
                let is_colon = |tree: &TokenTree| matches!(tree, TokenTree::Punct(mark) if mark.as_char() == ':');
                let is_first = mark.as_char() == ':' && mark.spacing() == Spacing::Joint;
                if is_first && trees.next_if(is_colon).is_some() {
                    Kind::PathSeparator
                } else {
                    Kind::Mark(mark.as_char())
                }
            }
            TokenTree::Group(group) => {
                let (open, close) = match group.delimiter() {
                    Delimiter::Parenthesis => ('(', ')'),
                    Delimiter::Bracket => ('[', ']'),
                    // Only macros create groups without brackets.
                    Delimiter::Brace | Delimiter::None => ('{', '}'),
                };
                let is_attribute =
                    open == '[' && tokens.last().is_some_and(|token| token.is_mark('#'));
                tokens.push(Token {
                    kind: Kind::Mark(open),
                    line: span.start().line,
                    is_test,
                });
                let start = tokens.len();
                flatten(group.stream(), is_test, tokens);
                is_test |= is_attribute && is_test_attribute(&tokens[start..]);
                Kind::Mark(close)
            }
        };
        // An item ends with its block, or with a semicolon before that.
        let is_end = matches!(kind, Kind::Mark(';' | '}'));
        tokens.push(Token {
            kind,
            line: span.end().line,
            is_test,
        });
        if is_end {
            is_test = is_in_test;
        }
    }
}

fn is_test_attribute(attribute: &[Token]) -> bool {
    let has = |word: &str| attribute.iter().any(|token| token.is_word(word));
    let is_condition = attribute.first().is_some_and(|token| token.is_word("cfg"));
    (is_condition && has("test") && !has("not")) || (attribute.len() == 1 && has("test"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn words(text: &str) -> Vec<String> {
        tokens(text)
            .unwrap()
            .iter()
            .filter_map(|token| token.word().map(str::to_owned))
            .collect()
    }

    #[test]
    fn comments_and_strings_are_not_code() {
        let text = r###"
            a // hidden
            /* hidden /* nested hidden */ hidden */ b
            "hidden \" hidden" c r#"hidden " hidden"# d b"hidden" e br"hidden\" f
            '"' g '\'' h '\u{1F600}' i
        "###;
        assert_eq!(words(text), ["a", "b", "c", "d", "e", "f", "g", "h", "i"]);
    }

    #[test]
    fn lifetimes_do_not_open_a_string() {
        assert_eq!(
            words("fn f<'a>(x: &'a str) -> &'static str"),
            ["fn", "f", "a", "x", "a", "str", "static", "str"]
        );
    }

    #[test]
    fn raw_identifiers_lose_their_prefix() {
        assert_eq!(words("r#type bar r"), ["type", "bar", "r"]);
    }

    #[test]
    fn only_double_colons_separate_paths() {
        let tokens = tokens("a::b; c: ::d").unwrap();
        let colons = tokens
            .iter()
            .filter(|token| token.word().is_none())
            .map(|token| token.kind.clone());
        let expected = [
            Kind::PathSeparator,
            Kind::Mark(';'),
            Kind::Mark(':'),
            Kind::PathSeparator,
        ];
        assert_eq!(colons.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn numbers_keep_their_dots_but_not_those_of_ranges_and_calls() {
        let numbers = |text: &str| -> Vec<String> {
            let tokens = tokens(text).unwrap().into_iter();
            tokens
                .filter_map(|token| {
                    if let Kind::Literal(n) = token.kind {
                        Some(n)
                    } else {
                        None
                    }
                })
                .collect()
        };
        // The fields in `x.0.1` are one token, also for the compiler.
        assert_eq!(
            numbers("1.5 1..2 3.max(4) x.0.1 0x1f_u8"),
            ["1.5", "1", "2", "3", "4", "0.1", "0x1f_u8"]
        );
    }

    #[test]
    fn lines_are_counted_through_strings_and_comments() {
        let tokens = tokens("a\n\"\n\n\"/*\n*/ b").unwrap();
        assert_eq!(tokens.last().map(|token| token.line), Some(5));
    }

    #[test]
    fn errors_name_the_line() {
        assert!(tokens("a\nb }").unwrap_err().to_string().contains("line 2"));
    }

    #[test]
    fn only_test_items_are_marked() {
        let text = "a; #[cfg(test)] #[allow(x)] mod tests { fn t() { {} } } b; #[cfg(test)] use c; d; \
                    #[cfg(not(test))] fn e() {} #[test] fn f() { g } h";
        let tokens = tokens(text).unwrap();
        let marked: Vec<&str> = tokens
            .iter()
            .filter(|token| token.is_test)
            .filter_map(Token::word)
            .collect();
        for word in ["tests", "t", "c", "f", "g"] {
            assert!(marked.contains(&word), "{word}: {marked:?}");
        }
        for word in ["a", "b", "d", "e", "h"] {
            assert!(!marked.contains(&word), "{word}: {marked:?}");
        }
    }
}
