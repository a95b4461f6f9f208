//! Checks that modules import each other without cycles: the top-level modules of each crate, and the modules of each
//! folder in [`FOLDERS`].
//!
//! An import is a path in product code that begins with `crate`, `super` or `self` and leaves its module. The root
//! module has no part in cycles: an item that it imports from a module counts as that module, except when it renames
//! the item or imports it with a glob.
//!
//! The core is left out. Its state contains the records of all topics, and each topic uses that state. `topics.rs`
//! checks the core.
//!
//! The folders in [`FOLDERS`] have two more rules, for dependencies that no such path shows:
//!
//! - The root only declares modules and re-exports items under their own names.
//! - When a module adds a method to a type of another module, a call of that method imports it. Calls are recognized
//!   by the method's name alone. Implementations of traits are not followed.

use super::Finding;
use super::lexer::{Kind, Token};
use super::modules::module_of;
use super::paths::{NamedPath, paths};
use super::tree::{TextFile, Tree};
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Nested modules that are checked as well: the sources of the crate, and the folders in them.
const FOLDERS: (&str, &[&str]) = (
    "crates/blixard-node/src/",
    &[
        "api",
        "api/faults",
        "api/handlers",
        "api/messages",
        "api/routing",
        "api/services",
        "api/state",
    ],
);
const CORE: &str = "crates/blixard-core/src";
/// Keywords that define or rename an item.
const DEFINING_WORDS: &[&str] = &[
    "fn",
    "struct",
    "enum",
    "union",
    "trait",
    "impl",
    "type",
    "const",
    "static",
    "macro_rules",
    "as",
];

/// The modules that are checked against each other.
struct Scope<'a> {
    /// Module that contains them. It is empty for the root of the crate.
    root: &'a [&'a str],
}

/// A file below the root of a scope.
struct ModuleFile<'a> {
    /// Module path from the crate's root.
    module: Vec<String>,
    /// Module of the scope that the file belongs to. The root belongs to none.
    unit: Option<String>,
    file: &'a TextFile,
}

impl Scope<'_> {
    /// Returns the module of the scope, or the item of its root, that a path from the crate's root begins with.
    fn unit(&self, absolute: &[&str]) -> Option<String> {
        let name = absolute.strip_prefix(self.root)?.first()?;
        Some((*name).to_owned())
    }

    /// Returns the module of the scope, or the item of its root, that a path in `module` refers to.
    fn unit_of_path(&self, module: &[String], path: &NamedPath) -> Option<String> {
        // A single word is a visibility, as in `pub(crate)`.
        if path.parts.len() < 2 || !is_relative(path) {
            return None;
        }
        self.unit(&absolute(module, path))
    }
}

fn is_relative(path: &NamedPath) -> bool {
    matches!(path.parts[0].as_str(), "crate" | "super" | "self")
}

/// Returns a path in `module` as a path from the crate's root.
fn absolute<'a>(module: &'a [String], path: &'a NamedPath) -> Vec<&'a str> {
    let mut absolute: Vec<&str> = module
        .iter()
        .chain(&path.inline_modules)
        .map(String::as_str)
        .collect();
    for part in &path.parts {
        match part.as_str() {
            "crate" => absolute.clear(),
            "super" => absolute.truncate(absolute.len().saturating_sub(1)),
            "self" => {}
            name => absolute.push(name),
        }
    }
    absolute
}

/// Use of a module by a file.
struct Import<'a> {
    used: &'a str,
    /// Path or method call that uses the module.
    shown: String,
    line: usize,
}

pub(super) fn check(tree: &Tree) -> Result<Vec<Finding>> {
    let is_sources = |entry: &&String| {
        matches!(
            entry.split('/').collect::<Vec<_>>().as_slice(),
            ["crates", _, "src"]
        )
    };
    let crates = tree
        .entries
        .iter()
        .filter(is_sources)
        .filter(|folder| *folder != CORE)
        .flat_map(|folder| check_root(tree, &format!("{folder}/"), &[]));
    let folders = FOLDERS
        .1
        .iter()
        .flat_map(|folder| check_root(tree, FOLDERS.0, &folder.split('/').collect::<Vec<_>>()));
    Ok(crates.chain(folders).collect())
}

/// Checks the modules directly below `root`, which is empty for the root of the crate.
fn check_root(tree: &Tree, sources: &str, root: &[&str]) -> Vec<Finding> {
    let scope = Scope { root };
    let mut files = Vec::new();
    for file in tree.rust_below(sources) {
        let module = module_of(sources, &file.path);
        let names: Vec<&str> = module.iter().map(String::as_str).collect();
        if names.starts_with(root) {
            let unit = scope.unit(&names);
            files.push(ModuleFile { module, unit, file });
        }
    }
    let is_folder = !root.is_empty();
    let owners = owners(&files, &scope);
    let methods = if is_folder {
        method_owners(&files)
    } else {
        BTreeMap::new()
    };

    let mut imports = BTreeSet::new();
    let mut findings = Vec::new();
    for ModuleFile { module, unit, file } in &files {
        let Some(name) = unit else {
            findings.extend(check_root_file(file).filter(|_| is_folder));
            continue;
        };
        let by_path = file
            .paths
            .iter()
            .filter(|path| !file.in_test(path))
            .filter_map(|path| {
                let used = owners.get(&scope.unit_of_path(module, path)?)?;
                Some(Import {
                    used,
                    shown: path.shown(),
                    line: path.line,
                })
            });
        for Import { used, shown, line } in by_path.chain(method_calls(file, &methods)) {
            let import = (name.as_str(), used);
            if name == used || !imports.insert(import) {
                continue;
            }
            if let Some(modules) = cycle(&imports, import) {
                let message = format!(
                    "`{shown}` closes the import cycle {}: move what both sides need to a module below them",
                    modules.join(" -> ")
                );
                findings.push(Finding {
                    file: file.path.clone(),
                    line,
                    rule: "cycles",
                    message,
                });
            }
        }
    }
    findings
}

/// Finds the first item in the root of a folder that belongs to none of its modules.
fn check_root_file(file: &TextFile) -> Option<Finding> {
    let defines = |token: &Token| {
        token.is_mark('*')
            || token
                .word()
                .is_some_and(|word| DEFINING_WORDS.contains(&word))
    };
    // A glob of another crate hides no module of this one.
    let names_crate = |token: &Token| {
        token
            .word()
            .is_some_and(|word| word.starts_with("blixard_"))
    };
    let is_foreign_import = |statement: &[Token]| {
        let mut pairs = statement.windows(2);
        pairs.any(|pair| pair[0].is_word("use") && names_crate(&pair[1]))
    };
    let line = file
        .tokens
        .split(|token| token.is_mark(';'))
        .filter(|statement| !is_foreign_import(statement))
        .flatten()
        .find(|token| !token.is_test && defines(token))?
        .line;
    let message = "items, renames and globs in this file can hide import cycles: move the item to a module, and \
                   re-export it by its name";
    Some(Finding {
        file: file.path.clone(),
        line,
        rule: "cycles",
        message: message.to_owned(),
    })
}

/// Returns the modules of a scope and the items that its root imports from them, each with its module.
fn owners(files: &[ModuleFile<'_>], scope: &Scope<'_>) -> BTreeMap<String, String> {
    let units = files.iter().filter_map(|file| file.unit.as_ref());
    let mut owners: BTreeMap<String, String> =
        units.map(|name| (name.clone(), name.clone())).collect();
    for root in files.iter().filter(|file| file.unit.is_none()) {
        let statements = root.file.tokens.split(|token| token.is_mark(';'));
        let uses =
            statements.flat_map(|statement| statement.split(|token| token.is_word("use")).skip(1));
        for path in uses.flat_map(paths).filter(|path| !path.is_test) {
            let from = scope.unit(&absolute(&root.module, &path));
            let owner = from.and_then(|name| owners.get(&name).cloned());
            if let (Some(owner), Some(item)) = (owner, path.parts.last()) {
                owners.entry(item.clone()).or_insert(owner);
            }
        }
    }
    owners
}

/// Returns the methods that files add to types of other files, each with its module.
fn method_owners<'a>(files: &'a [ModuleFile<'_>]) -> BTreeMap<&'a str, &'a str> {
    let mut owners = BTreeMap::new();
    for ModuleFile { unit, file, .. } in files.iter().filter(|file| !file.file.is_test) {
        let Some(name) = unit else {
            continue;
        };
        owners.extend(
            added_methods(&file.tokens)
                .into_iter()
                .map(|method| (method, name.as_str())),
        );
    }
    owners
}

/// Returns the methods with a visibility that a file adds to types that it does not define.
pub(super) fn added_methods(tokens: &[Token]) -> Vec<&str> {
    let definitions = tokens
        .windows(2)
        .filter(|pair| pair[0].is_word("struct") || pair[0].is_word("enum"));
    let own_types: BTreeSet<&str> = definitions.filter_map(|pair| pair[1].word()).collect();

    let mut methods = Vec::new();
    let mut depth = 0_usize;
    let mut is_adding = false;
    // Each piece is the head of an item up to its brace or semicolon, or a part of a body.
    for piece in tokens.split_inclusive(|token| matches!(token.kind, Kind::Mark('{' | '}' | ';'))) {
        let words: Vec<&str> = piece
            .iter()
            .filter(|token| !token.is_test)
            .filter_map(Token::word)
            .collect();
        let method = words
            .iter()
            .skip_while(|word| **word != "fn")
            .nth(1)
            .copied();
        if depth == 0 {
            let is_inherent =
                words.contains(&"impl") && !words.contains(&"for") && method.is_none();
            is_adding = is_inherent && !words.iter().any(|word| own_types.contains(word));
        } else if depth == 1 && is_adding && words.contains(&"pub") {
            methods.extend(method);
        }
        match piece.last().map(|token| &token.kind) {
            Some(Kind::Mark('{')) => depth += 1,
            Some(Kind::Mark('}')) => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    methods
}

/// Returns the uses of `methods` in the product code of a file: `value.method(..)` and `Type::method`.
fn method_calls<'a>(
    file: &TextFile,
    methods: &BTreeMap<&str, &'a str>,
) -> impl Iterator<Item = Import<'a>> {
    file.tokens.windows(4).filter_map(move |window| {
        let [receiver, separator, name, next] = window else {
            return None;
        };
        let method = name.word().filter(|_| !file.is_test && !name.is_test)?;
        let is_call =
            separator.is_mark('.') && (next.is_mark('(') || next.kind == Kind::PathSeparator);
        let is_type = receiver
            .word()
            .is_some_and(|word| word.starts_with(char::is_uppercase));
        let used = methods
            .get(method)
            .filter(|_| is_call || (is_type && separator.kind == Kind::PathSeparator))?;
        Some(Import {
            used,
            shown: format!("{method}()"),
            line: name.line,
        })
    })
}

/// Returns the modules of the shortest cycle that begins with an import. The first module is also the last.
pub(super) fn cycle<'a>(
    imports: &BTreeSet<(&'a str, &'a str)>,
    import: (&'a str, &'a str),
) -> Option<Vec<&'a str>> {
    let mut chains = VecDeque::from([vec![import.0, import.1]]);
    let mut reached = BTreeSet::new();
    while let Some(chain) = chains.pop_front() {
        let last = *chain.last()?;
        if last == import.0 {
            return Some(chain);
        }
        if reached.insert(last) {
            let next = imports.iter().filter(|(from, _)| *from == last);
            chains.extend(next.map(|(_, to)| [chain.as_slice(), &[*to]].concat()));
        }
    }
    None
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use std::fs;

    const FOLDER: &str = "crates/blixard-node/src/api/services/";
    /// Files of a folder without cycles.
    const CLEAN: &[(&str, &str)] = &[
        (
            "mod.rs",
            "mod state;\nmod view;\nmod vms;\npub(crate) use state::Server;\npub(crate) use self::vms::Labels;",
        ),
        (
            "state.rs",
            "pub struct Server;\nimpl Server { pub fn change(&self) {} }",
        ),
        (
            "view.rs",
            "use super::Server;\nimpl Server { fn own(&self) { x; } pub(super) async fn status(&self) {} }",
        ),
        (
            "vms.rs",
            "use super::state::Server;\npub struct Labels;\nfn list(server: Server) { server.status(); }",
        ),
    ];

    /// Checks the findings, without their advice, after `line` was appended to a file of the clean folder.
    #[track_caller]
    fn check_line(file: &str, line: &str, expected: &[&str]) {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join(FOLDER);
        fs::create_dir_all(&folder).unwrap();
        for (name, text) in CLEAN {
            fs::write(
                folder.join(name),
                format!("{text}\n{}\n", if *name == file { line } else { "" }),
            )
            .unwrap();
        }

        let found = check(&Tree::read(root.path()).unwrap()).unwrap();
        let shown = |finding: &Finding| {
            finding
                .to_string()
                .replace(FOLDER, "")
                .split(": move")
                .next()
                .unwrap()
                .to_owned()
        };
        assert_eq!(
            found.iter().map(shown).collect::<Vec<_>>(),
            expected,
            "{file}: {line}"
        );
    }

    #[test]
    fn paths_in_a_folder_close_cycles() {
        let cycle = "vms.rs:1: `super::state::Server` closes the import cycle vms -> state -> vms";
        let longer = "vms.rs:3: `status()` closes the import cycle vms -> view -> state -> vms";
        for path in [
            "super::vms::Labels",
            "super::Labels",
            "crate::api::services::vms",
            "super::super::services::Labels",
        ] {
            check_line("state.rs", &format!("use {path};"), &[cycle, longer]);
        }

        // Tests, and modules of the same name outside the folder, close no cycle.
        check_line(
            "state.rs",
            "#[cfg(test)]\nmod tests { use super::super::vms::Labels; }",
            &[],
        );
        check_line(
            "state.rs",
            "use crate::vms::Vm;\nuse super::super::vms::Vm;",
            &[],
        );
    }

    #[test]
    fn calls_of_methods_in_other_files_close_cycles() {
        let by_import = "vms.rs:3: `status()` closes the import cycle vms -> view -> vms";
        check_line("view.rs", "use super::vms::Labels;", &[by_import]);
        let by_call = "view.rs:1: `super::Server` closes the import cycle view -> state -> view";
        check_line(
            "state.rs",
            "fn f(server: Server) { server.status(); }",
            &[by_call],
        );
        check_line(
            "state.rs",
            "fn f(all: All) { all.map(Server::status); }",
            &[by_call],
        );

        // A field, a function of a module, and a private method of the same name are something else.
        check_line(
            "state.rs",
            "fn f(x: X) { x.status; http::status(); x.own(); }",
            &[],
        );
    }

    #[test]
    fn the_root_of_a_folder_has_no_items_of_its_own() {
        let found = "mod.rs:6: items, renames and globs in this file can hide import cycles";
        for line in [
            "struct Json;",
            "impl Server { fn f() {} }",
            "use vms::Labels as Filter;",
            "use vms::*;",
        ] {
            check_line("mod.rs", line, &[found]);
        }
        check_line("mod.rs", "pub use blixard_api::*;", &[]);
        check_line("mod.rs", "#[cfg(test)]\nfn example() {}", &[]);
    }
}
