//! A cluster of hosts with names, and the image `debian`.

use crate::test_node::{CommandResult, Node, TestEnv, eventually};

/// Names of the hosts, in the order of their numbers.
pub(crate) const HOSTS: [&str; 3] = ["rack", "attic", "cloud"];

pub(crate) struct NamedCluster {
    /// The nodes in the order of their numbers. They end before the folder of `env` is deleted.
    pub(crate) nodes: Vec<Node>,
    pub(crate) env: TestEnv,
}

impl NamedCluster {
    /// Starts the host `rack` alone.
    pub(crate) fn founded() -> Self {
        let env = TestEnv::new();
        let cluster = Self {
            nodes: vec![env.node()],
            env,
        };
        cluster.env.disk("d.raw", 0);
        cluster.ok("image import --name debian d.raw");
        cluster.name(1);
        cluster
    }

    /// Adds `attic` and `cloud`, and waits until all three vote.
    pub(crate) fn grown(mut self) -> Self {
        for id in [2, 3] {
            let node = self.env.join(&self.nodes[0], &id.to_string());
            self.nodes.push(node);
            self.name(id);
        }
        self.wait_for("cluster status", "3 of 3 voters");
        self
    }

    fn name(&self, id: usize) {
        // The cluster reaches its feature level a moment after its start.
        let line = format!("host label {id} name={}", HOSTS[id - 1]);
        eventually("the name", || self.run(&line).is_success().then_some(()));
    }

    /// Runs a command at the last node.
    pub(crate) fn run(&self, line: &str) -> CommandResult {
        let address = &self.nodes.last().unwrap().address;
        let words = Vec::from_iter(line.split(' ').chain(["--addr", address]));
        self.env.run(&words)
    }

    /// Runs a command that has to succeed, and returns its output.
    #[track_caller]
    pub(crate) fn ok(&self, line: &str) -> String {
        self.run(line).succeeds().stdout
    }

    /// Repeats a command until its output has a text.
    #[track_caller]
    pub(crate) fn wait_for(&self, line: &str, text: &str) {
        eventually(&format!("{text:?} from {line}"), || {
            self.run(line).stdout.contains(text).then_some(())
        });
    }

    /// Creates a small VM.
    #[track_caller]
    pub(crate) fn create(&self, name_and_flags: &str) -> String {
        self.ok(&format!(
            "vm create {name_and_flags} --image debian --memory 64M --disk 3M"
        ))
    }
}
