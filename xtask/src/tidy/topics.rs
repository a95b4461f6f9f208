//! Checks that the topics of `blixard-core` use each other in one direction, and that the head of each topic names the
//! topics that it uses.
//!
//! A topic is a folder of the core. It uses another topic if its product code names an item of that topic, or calls a
//! method that the other topic adds to the state. The fields of the state are open to all topics.

use super::Finding;
use super::cycles::{added_methods, cycle};
use super::lexer::Token;
use super::modules::module_of;
use super::tree::{TextFile, Tree};
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};

const SOURCES: &str = "crates/blixard-core/src/";
/// Folders that are no topics. Each has a field, a variant or a released form for every topic.
const SHARED: &[&str] = &["command", "compat", "event", "state"];
/// Beginning of the last paragraph in the head of a topic.
const USES: &str = "//! Uses ";

/// The topic of each name by which another topic can be used.
struct Owners<'a> {
    /// The topics themselves, and their items that the root of the crate exports.
    of_items: BTreeMap<&'a str, &'a str>,
    of_methods: BTreeMap<&'a str, &'a str>,
}

/// First use of a topic by another one.
struct Use<'a> {
    file: &'a TextFile,
    line: usize,
    /// The path or the call.
    shown: String,
}

pub(super) fn check(tree: &Tree) -> Result<Vec<Finding>> {
    let mut topics: BTreeMap<&str, Vec<&TextFile>> = BTreeMap::new();
    for file in tree.rust_below(SOURCES) {
        if let Some((folder, _)) = file.path[SOURCES.len()..].split_once('/')
            && !SHARED.contains(&folder)
        {
            topics.entry(folder).or_default().push(file);
        }
    }
    let owners = Owners::find(tree, &topics);

    // The uses that the heads name come first, so that a cycle is reported at the use that is new.
    let mut findings = Vec::new();
    let mut named_uses = Vec::new();
    let mut new_uses = Vec::new();
    for (topic, files) in &topics {
        let mut uses = owners.uses_in(files);
        uses.remove(topic);
        let root = format!("{SOURCES}{topic}/mod.rs");
        let head = files.iter().find(|file| file.path == root);
        let named = head.and_then(|file| named_topics(&file.text));
        let used = BTreeSet::from_iter(uses.keys().copied());
        if named.as_ref() != Some(&used) {
            findings.push(wrong_head(root, &used));
        }

        for (other, first) in uses {
            let import = (*topic, other);
            if named.as_ref().is_some_and(|named| named.contains(other)) {
                named_uses.push((import, first));
            } else {
                new_uses.push((import, first));
            }
        }
    }

    let mut imports = BTreeSet::new();
    for (import, first) in named_uses.into_iter().chain(new_uses) {
        match cycle(&imports, import) {
            Some(topics) => findings.push(closed_cycle(&first, &topics)),
            None => _ = imports.insert(import),
        }
    }
    Ok(findings)
}

impl<'a> Owners<'a> {
    fn find(tree: &'a Tree, topics: &BTreeMap<&'a str, Vec<&'a TextFile>>) -> Self {
        let mut of_items = BTreeMap::new();
        let mut of_methods = BTreeMap::new();
        for (topic, files) in topics {
            for file in files {
                of_methods.extend(
                    added_methods(&file.tokens)
                        .into_iter()
                        .map(|method| (method, *topic)),
                );
            }
        }

        let root = format!("{SOURCES}lib.rs");
        let roots = tree.files.iter().filter(|file| file.path == root);
        for path in roots.flat_map(|file| &file.paths) {
            if let [topic, .., item] = path.parts.as_slice()
                && topics.contains_key(topic.as_str())
            {
                of_items.insert(item.as_str(), topic.as_str());
            }
        }
        of_items.extend(topics.keys().map(|topic| (*topic, *topic)));
        Self {
            of_items,
            of_methods,
        }
    }

    /// Returns the topics that the product code of some files uses.
    fn uses_in(&self, files: &[&'a TextFile]) -> BTreeMap<&'a str, Use<'a>> {
        let mut uses = BTreeMap::new();
        for file in files {
            for path in file.paths.iter().filter(|path| !file.in_test(path)) {
                let mut parts = path.parts.iter().map(String::as_str);
                let name = match parts.next() {
                    Some("crate") => parts.next(),
                    Some("super") if leaves_topic(file, &path.parts) => {
                        parts.find(|part| *part != "super")
                    }
                    _ => None,
                };
                if let Some(topic) = name.and_then(|name| self.of_items.get(name)) {
                    uses.entry(*topic).or_insert(Use {
                        file,
                        line: path.line,
                        shown: path.shown(),
                    });
                }
            }

            for (method, line) in calls_on_state(&file.tokens) {
                if let Some(topic) = self.of_methods.get(method) {
                    let shown = format!("{method}()");
                    uses.entry(*topic).or_insert(Use { file, line, shown });
                }
            }
        }
        uses
    }
}

/// Returns true if the `super` of a path leads from a file up to the root of the crate.
fn leaves_topic(file: &TextFile, parts: &[String]) -> bool {
    let levels_up = parts.iter().take_while(|part| *part == "super").count();
    levels_up >= module_of(SOURCES, &file.path).len()
}

/// Returns the methods that product code calls on the state, each with its line.
///
/// The state is `self` in a block `impl State`, and `state` everywhere.
fn calls_on_state(tokens: &[Token]) -> Vec<(&str, usize)> {
    let mut calls = Vec::new();
    let mut is_self_state = false;
    let mut depth = 0_usize;
    for window in tokens.windows(4) {
        let [first, second, third, fourth] = window else {
            continue;
        };
        if first.is_mark('{') {
            depth += 1;
        } else if first.is_mark('}') {
            depth = depth.saturating_sub(1);
        } else if first.is_word("impl") && depth == 0 {
            is_self_state = second.is_word("State");
        }

        let is_state = first.is_word("state") || first.is_word("self") && is_self_state;
        if is_state && second.is_mark('.') && fourth.is_mark('(') && !third.is_test {
            calls.extend(third.word().map(|method| (method, third.line)));
        }
    }
    calls
}

/// Returns the topics that the head of a file names as used, or nothing if the head lacks that paragraph.
fn named_topics(text: &str) -> Option<BTreeSet<&str>> {
    let head = text.lines().take_while(|line| line.starts_with("//!"));
    let paragraph = Vec::from_iter(head.skip_while(|line| !line.starts_with(USES)));
    if paragraph.is_empty() {
        return None;
    }
    // Each second piece of a line is between backticks.
    let names = paragraph
        .into_iter()
        .flat_map(|line| line.split('`').skip(1).step_by(2));
    Some(names.collect())
}

fn wrong_head(file: String, used: &BTreeSet<&str>) -> Finding {
    let mut list = Vec::from_iter(used.iter().map(|topic| format!("`{topic}`"))).join(", ");
    if list.is_empty() {
        list = "no other topic".to_owned();
    }
    Finding {
        file,
        line: 0,
        rule: "topics",
        message: format!("end the head with this paragraph: {USES}{list}."),
    }
}

fn closed_cycle(first: &Use<'_>, topics: &[&str]) -> Finding {
    let shown = &first.shown;
    let topics = topics.join(" -> ");
    Finding {
        file: first.file.path.clone(),
        line: first.line,
        rule: "topics",
        message: format!(
            "`{shown}` closes the cycle {topics}: move this code to a topic above both, or what it needs to one below"
        ),
    }
}
