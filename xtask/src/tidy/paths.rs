//! Finds the paths (`a::b::c`) in a source file, and expands the groups of `use`.

use super::lexer::{Kind, Token};

/// A path as it is written in the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NamedPath {
    /// Parts of the path. A glob is the part `*`.
    pub(super) parts: Vec<String>,
    /// Inline modules that contain the path, outermost first. `super` is relative to the innermost one.
    pub(super) inline_modules: Vec<String>,
    pub(super) line: usize,
    /// True when the path is only compiled for tests.
    pub(super) is_test: bool,
    /// True for the name of a called macro, which is followed by `!`.
    pub(super) is_macro: bool,
}

impl NamedPath {
    /// Returns true when the path contains these consecutive parts.
    pub(super) fn contains(&self, parts: &[&str]) -> bool {
        self.parts
            .windows(parts.len())
            .any(|window| window == parts)
    }

    pub(super) fn shown(&self) -> String {
        self.parts.join("::")
    }
}

/// Returns all paths of a file in their order, including single names.
pub(super) fn paths(tokens: &[Token]) -> Vec<NamedPath> {
    let mut reader = Reader {
        tokens,
        at: 0,
        depth: 0,
        modules: Vec::new(),
        paths: Vec::new(),
    };
    while reader.at < tokens.len() {
        reader.step();
    }
    reader.paths
}

struct Reader<'a> {
    tokens: &'a [Token],
    at: usize,
    /// Number of open braces.
    depth: usize,
    /// Open inline modules, each with the number of open braces around it.
    modules: Vec<(String, usize)>,
    paths: Vec<NamedPath>,
}

impl Reader<'_> {
    fn step(&mut self) {
        let token = &self.tokens[self.at];
        match &token.kind {
            Kind::Mark('{') => {
                self.depth += 1;
                self.at += 1;
            }
            Kind::Mark('}') => {
                self.depth = self.depth.saturating_sub(1);
                while self
                    .modules
                    .last()
                    .is_some_and(|(_, depth)| *depth >= self.depth)
                {
                    self.modules.pop();
                }
                self.at += 1;
            }
            Kind::Word(word) if word == "mod" => self.module(),
            Kind::Word(_) => self.path(Vec::new()),
            _ => self.at += 1,
        }
    }

    /// Handles `mod name {`, which opens an inline module.
    fn module(&mut self) {
        let name = self.tokens.get(self.at + 1).and_then(Token::word);
        if let (Some(name), Some(true)) = (
            name,
            self.tokens.get(self.at + 2).map(|token| token.is_mark('{')),
        ) {
            self.modules.push((name.to_owned(), self.depth));
        }
        self.at += 2;
    }

    /// Reads the rest of a path after `parts`. In a group, every member continues from the same parts.
    fn path(&mut self, mut parts: Vec<String>) {
        loop {
            let Some(token) = self.tokens.get(self.at) else {
                return;
            };
            match &token.kind {
                Kind::Word(word) => parts.push(word.clone()),
                Kind::Mark('*') => parts.push("*".to_owned()),
                Kind::Mark('{') => return self.group(&parts),
                // In a call with type arguments, the path ends before `::<`. The arguments are read as paths of their
                // own.
                _ => return self.record(parts, token.line, token.is_test),
            }
            let line = token.line;
            let is_test = token.is_test;
            self.at += 1;
            if self.tokens.get(self.at).map(|token| &token.kind) != Some(&Kind::PathSeparator) {
                return self.record(parts, line, is_test);
            }
            self.at += 1;
        }
    }

    /// Reads `{a, b::c, d::{e, f}}` after `parts::`.
    fn group(&mut self, parts: &[String]) {
        self.at += 1;
        while let Some(token) = self.tokens.get(self.at) {
            match token.kind {
                Kind::Mark('}') => {
                    self.at += 1;
                    return;
                }
                Kind::Word(_) if token.is_word("as") => self.at += 2,
                Kind::Word(_) | Kind::Mark('*') => self.path(parts.to_vec()),
                _ => self.at += 1,
            }
        }
    }

    fn record(&mut self, mut parts: Vec<String>, line: usize, is_test: bool) {
        // `use a::{self}` names `a`.
        if parts.len() > 1 && parts.last().is_some_and(|part| part == "self") {
            parts.pop();
        }
        let mark = |at: usize, mark: char| {
            self.tokens
                .get(at)
                .is_some_and(|token: &Token| token.is_mark(mark))
        };
        let is_macro = mark(self.at, '!') && !mark(self.at + 1, '=');
        let inline_modules = self.modules.iter().map(|(name, _)| name.clone()).collect();
        self.paths.push(NamedPath {
            parts,
            inline_modules,
            line,
            is_test,
            is_macro,
        });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::lexer::tokens;
    use super::*;

    fn shown(text: &str) -> Vec<String> {
        paths(&tokens(text).unwrap())
            .iter()
            .map(NamedPath::shown)
            .collect()
    }

    #[test]
    fn use_groups_are_expanded() {
        let text = "use a::{b, c::{d, self, *}, e as f}; use crate::g::h;";
        assert_eq!(
            shown(text),
            [
                "use",
                "a::b",
                "a::c::d",
                "a::c",
                "a::c::*",
                "a::e",
                "use",
                "crate::g::h"
            ]
        );
    }

    #[test]
    fn paths_are_found_in_expressions_and_types() {
        let text = "let x: a::B<c::D> = e::f::<g::H>(::i::j) + k * l;";
        let shown = shown(text);
        for path in ["a::B", "c::D", "e::f", "g::H", "i::j", "k", "l"] {
            assert!(
                shown.iter().any(|shown| shown == path),
                "{path} in {shown:?}"
            );
        }
    }

    #[test]
    fn macros_are_distinguished_from_comparisons() {
        let paths = paths(&tokens("println!(x); a != b; std::dbg!(c)").unwrap());
        let macros: Vec<String> = paths
            .iter()
            .filter(|path| path.is_macro)
            .map(NamedPath::shown)
            .collect();
        assert_eq!(macros, ["println", "std::dbg"]);
    }

    #[test]
    fn inline_modules_end_with_their_braces() {
        let paths = paths(&tokens("mod a { x; mod b { fn f() { y } } z } w mod c; v").unwrap());
        let modules = |name: &str| {
            paths
                .iter()
                .find(|path| path.parts == [name])
                .unwrap()
                .inline_modules
                .join("::")
        };
        assert_eq!(
            [
                modules("x"),
                modules("y"),
                modules("z"),
                modules("w"),
                modules("v")
            ],
            ["a", "a::b", "a", "", ""]
        );
    }
}
