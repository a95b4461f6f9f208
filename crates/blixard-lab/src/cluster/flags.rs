//! The command line that starts a node.

use std::path::{Path, PathBuf};

/// Flags of `blixard node`, each with its value.
#[derive(Debug, Clone)]
pub struct NodeFlags(Vec<(&'static str, String)>);

impl NodeFlags {
    /// Returns the flags of a node that creates a cluster, and chooses its own number.
    pub fn new(address: &str, data_dir: impl AsRef<Path>) -> Self {
        Self(Vec::new())
            .with("--bind", address)
            .with("--data-dir", data_dir.as_ref().display())
    }

    /// Sets the number of the node.
    #[must_use]
    pub fn id(self, id: impl ToString) -> Self {
        self.with("--id", id)
    }

    /// Sets the driver: `qemu` or `fake`.
    #[must_use]
    pub fn hypervisor(self, driver: &str) -> Self {
        self.with("--hypervisor", driver)
    }

    /// Lets the node join through the address of another node.
    #[must_use]
    pub fn peer(self, address: &str) -> Self {
        self.with("--peers", address)
    }

    pub(super) fn ticket(self, ticket: &str) -> Self {
        self.with("--join", ticket)
    }

    fn with(mut self, name: &'static str, value: impl ToString) -> Self {
        self.0.push((name, value.to_string()));
        self
    }

    /// Returns the arguments of the program. A flag in `extra` replaces the flag of that name, and `--join` also
    /// replaces the peer.
    pub fn arguments(&self, extra: &[&str]) -> Vec<String> {
        let mut arguments = vec!["node"];
        for (name, value) in &self.0 {
            let is_replaced =
                extra.contains(name) || (*name == "--peers" && extra.contains(&"--join"));
            if !is_replaced {
                arguments.extend([*name, value.as_str()]);
            }
        }
        arguments.extend(extra);
        arguments.into_iter().map(str::to_owned).collect()
    }
}

/// Returns the file in which a node publishes its address.
pub fn registry_file(data_dir: &Path, id: impl std::fmt::Display) -> PathBuf {
    data_dir.join(format!("node-{id}-registry.json"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_flags_replace_the_usual_ones() {
        let flags = NodeFlags::new("[::1]:7002", "data")
            .id(2)
            .peer("[::1]:7001");
        assert_eq!(
            flags.arguments(&["--witness"]).join(" "),
            "node --bind [::1]:7002 --data-dir data --id 2 --peers [::1]:7001 --witness"
        );
        assert_eq!(
            flags.arguments(&["--id", "5", "--join", "T"]).join(" "),
            "node --bind [::1]:7002 --data-dir data --id 5 --join T"
        );
    }
}
