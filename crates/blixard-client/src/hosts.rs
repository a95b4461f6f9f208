//! Translates between the names of hosts and the numbers of their nodes.

use std::collections::BTreeMap;

use blixard_api::NodeNameView;
use blixard_core::NodeId;

use crate::text::{clean, list};

/// Most hosts that an error lists.
const LISTED_MAX: usize = 10;
/// Word after the `@` of a published port that selects every host.
const ALL: &str = "all";

/// Names of the nodes of one cluster.
#[derive(Debug, Default)]
pub struct Directory {
    /// Nodes by their names in lower case.
    nodes: BTreeMap<String, Vec<NodeId>>,
    /// Names that identify one node, and that a user can paste into a command.
    shown: BTreeMap<NodeId, String>,
}

/// Reason why a name does not identify one node.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages explain the fields")]
pub enum UnknownHost {
    /// No host has the name. `known` lists the hosts of a small cluster.
    #[error("no host is named {name}{}", known.as_ref().map(|hosts| format!("; the hosts are {hosts}")).unwrap_or_default())]
    Missing { name: String, known: Option<String> },
    /// Several hosts have the name.
    #[error("several hosts are named {name}: give one of the numbers {numbers}")]
    Ambiguous { name: String, numbers: String },
}

/// Returns true if a text is meant as the number of a node. A host with such a name cannot be called by it.
pub fn is_number(text: &str) -> bool {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    digits.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_word(name: &str) -> bool {
    let is_plain = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.');
    name.starts_with(char::is_alphanumeric)
        && name.chars().all(is_plain)
        && !is_number(name)
        && !name.eq_ignore_ascii_case(ALL)
}

/// Returns a published port with the number of the host that it names after its `@`, if it names one.
pub fn publication_with_number<Error>(
    text: &str,
    number_of: impl FnOnce(&str) -> Result<NodeId, Error>,
) -> Result<String, Error> {
    match text.split_once('@') {
        Some((ports, host)) if is_word(host) => Ok(format!("{ports}@{}", number_of(host)?)),
        _ => Ok(text.to_owned()),
    }
}

/// Splits the number of a node off the start of a text, unless it is only a part of a word such as `2.5` or `2-web`.
fn split_number(text: &str) -> Option<(NodeId, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit());
    let (number, rest) = text.split_at(end.unwrap_or(text.len()));
    let next = rest.strip_prefix(['.', '-', '/', '_']).unwrap_or(rest);
    if next.starts_with(char::is_alphanumeric) {
        return None;
    }
    Some((number.parse().ok()?, rest))
}

impl Directory {
    /// Creates the directory from the names that the cluster lists.
    pub fn new(views: Vec<NodeNameView>) -> Self {
        let mut directory = Self::default();
        for view in views {
            let Some(name) = view.name else { continue };
            let same = directory.nodes.entry(name.to_lowercase()).or_default();
            same.push(view.node);
            if let [first, _, ..] = same[..] {
                directory.shown.remove(&first);
            } else if is_word(&name) {
                directory.shown.insert(view.node, name);
            }
        }
        directory
    }

    /// Returns the name of a node, if that identifies it.
    pub fn name(&self, node: NodeId) -> Option<&str> {
        self.shown.get(&node).map(String::as_str)
    }

    /// Returns the names that identify a node.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.shown.values().map(String::as_str)
    }

    /// Finds a host by its name in any case, or by the part of its name before the domain.
    pub fn find(&self, name: &str) -> Result<NodeId, UnknownHost> {
        let wanted = name.to_lowercase();
        let found = match self.nodes.get(&wanted) {
            Some(exact) => exact.clone(),
            None => {
                let is_short_for = |whole: &str| whole.split('.').next() == Some(&wanted);
                let matching = self.nodes.iter().filter(|(whole, _)| is_short_for(whole));
                matching.flat_map(|(_, nodes)| nodes).copied().collect()
            }
        };
        let name = clean(name);
        match found[..] {
            [only] => Ok(only),
            [] => {
                let is_short = (1..=LISTED_MAX).contains(&self.shown.len());
                let known = is_short.then(|| list(self.shown.values()));
                Err(UnknownHost::Missing { name, known })
            }
            _ => {
                let numbers = list(found.iter().take(LISTED_MAX));
                Err(UnknownHost::Ambiguous { name, numbers })
            }
        }
    }

    /// Replaces `node 2`, `nodes 1, 2 and 3` and `--host 2` in a text. Nodes without a name keep their numbers.
    pub fn in_text(&self, text: &str) -> String {
        let mut named = String::with_capacity(text.len());
        let mut rest = text;
        while let Some(next) = rest.chars().next() {
            let is_in_word = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '/' | '.');
            if !named.ends_with(is_in_word)
                && let Some((replacement, after)) = self.replace_start(rest)
            {
                named.push_str(&replacement);
                rest = after;
            } else {
                named.push(next);
                rest = &rest[next.len_utf8()..];
            }
        }
        named
    }

    /// Returns the replacement for the nodes that a text begins with, and the text after them.
    fn replace_start<'a>(&self, text: &'a str) -> Option<(String, &'a str)> {
        let after = |words: &[&str]| words.iter().find_map(|word| text.strip_prefix(word));
        if let Some(rest) = after(&["node ", "Node "]) {
            let (node, rest) = split_number(rest)?;
            return Some((self.name(node)?.to_owned(), rest));
        }
        if let Some(rest) = after(&["--host ", "--node "]) {
            let (node, rest) = split_number(rest)?;
            return Some((format!("--host {}", self.name(node)?), rest));
        }
        for command in ["host drain ", "host remove ", "host uncordon "] {
            if let Some((node, rest)) = text.strip_prefix(command).and_then(split_number) {
                return Some((format!("{command}{}", self.name(node)?), rest));
            }
        }

        let (first, mut rest) = split_number(after(&["nodes "])?)?;
        let mut nodes = vec![("", first)];
        while let Some((separator, (node, after))) = [", ", " and "]
            .into_iter()
            .find_map(|word| Some((word, split_number(rest.strip_prefix(word)?)?)))
        {
            nodes.push((separator, node));
            rest = after;
        }
        if nodes.iter().all(|(_, node)| self.name(*node).is_none()) {
            return None;
        }
        let each = nodes
            .iter()
            .map(|(separator, node)| match self.name(*node) {
                Some(name) => format!("{separator}{name}"),
                None => format!("{separator}node {node}"),
            });
        Some((each.collect(), rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the directory of nodes with these names, numbered from 1.
    fn directory(names: &[&str]) -> Directory {
        let view =
            |(node, name): (u64, &&str)| NodeNameView::new(NodeId(node), Some((*name).to_owned()));
        Directory::new((1..).zip(names).map(view).collect())
    }

    fn mixed() -> Directory {
        directory(&[
            "rack",
            "Attic.example.org",
            "twin",
            "TWIN",
            "7",
            "a b",
            "all",
            "twin",
        ])
    }

    #[test]
    fn a_name_finds_one_host_or_says_why_not() {
        let find = |name| mixed().find(name).map_err(|error| error.to_string());
        assert_eq!(find("RACK"), Ok(NodeId(1)));
        assert_eq!(find("attic"), Ok(NodeId(2)));
        assert_eq!(find("attic.example.org"), Ok(NodeId(2)));
        assert_eq!(find("a b"), Ok(NodeId(6)));
        let ambiguous = "several hosts are named twin: give one of the numbers 3, 4, 8";
        assert_eq!(find("twin"), Err(ambiguous.to_owned()));
        let missing = "no host is named att; the hosts are rack, Attic.example.org";
        assert_eq!(find("att"), Err(missing.to_owned()));
    }

    #[test]
    fn texts_get_only_the_names_that_identify_a_node() {
        for (text, expected) in [
            ("moved from node 1 to node 3.", "moved from rack to node 3."),
            (
                "Node 1's disk (node 1), größer",
                "rack's disk (rack), größer",
            ),
            (
                "nodes 1, 3 and 2 lack it",
                "rack, node 3 and Attic.example.org lack it",
            ),
            ("nodes 3, 4; node 1, 2 vcpus", "nodes 3, 4; rack, 2 vcpus"),
            ("`blixard host drain 1`", "`blixard host drain rack`"),
            ("`blixard doctor --node 1`", "`blixard doctor --host rack`"),
            (
                "node 5, node 6, node 7, node 8, node 12",
                "node 5, node 6, node 7, node 8, node 12",
            ),
            (
                "my-node 1, /srv/node 1, node 1.yaml, node 1st, node ",
                "my-node 1, /srv/node 1, node 1.yaml, node 1st, node ",
            ),
        ] {
            assert_eq!(mixed().in_text(text), expected);
        }
    }

    #[test]
    fn a_published_port_may_name_a_host() {
        let translated = |text| publication_with_number(text, |name| mixed().find(name));
        assert_eq!(translated("80:80@rack").as_deref(), Ok("80:80@1"));
        for kept in ["80:80", "80:80@2", "80:80@ALL", "80:80@edge=yes", "80:80@"] {
            assert_eq!(translated(kept).as_deref(), Ok(kept));
        }
        assert!(translated("80:80@cloud").is_err());
    }
}
