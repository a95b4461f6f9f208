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
    fn only_names_that_identify_a_node_are_shown() {
        let directory = mixed();
        let shown = Vec::from_iter(directory.names());
        assert_eq!(shown, ["rack", "Attic.example.org"]);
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
