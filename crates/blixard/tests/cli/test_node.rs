//! A node with the fake driver, and its input files.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command};

use blixard_lab::cluster::{NodeFlags, Pace, Wait, registry_file};

pub(crate) use crate::program::{
    CommandResult, Exit, TIMEOUT, TestEnv, as_text, command, eventually, free_address, terminate,
};

/// Returns the flags of a node with the fake driver.
pub(crate) fn fake_node(address: &str, data_dir: &str) -> NodeFlags {
    NodeFlags::new(address, data_dir).hypervisor("fake")
}

impl TestEnv {
    /// Starts a node with the fake driver, and waits until it answers.
    pub(crate) fn node(&self) -> Node {
        self.node_in("data")
    }

    /// Does the same with this data directory. Each directory makes a cluster of its own.
    pub(crate) fn node_in(&self, data_dir: &str) -> Node {
        self.node_with(data_dir, &[])
    }

    /// Does the same with these environment variables.
    pub(crate) fn node_with(&self, data_dir: &str, variables: &[(&str, &str)]) -> Node {
        let address = free_address();
        let mut command = self.node_command(&fake_node(&address, data_dir).id(1), &[]);
        command
            .env("BLIXARD_LABELS", "zone=here")
            .envs(variables.iter().copied());
        let node = Node {
            child: self.spawn_logged(command, data_dir),
            address,
            registry: registry_file(&self.path(data_dir), 1),
        };

        let mut wait = Wait::begin(TIMEOUT, Pace::Sparing);
        loop {
            let status = self.run(&["cluster", "status", "--addr", &node.address]);
            if status.is_success() {
                return node;
            }
            assert!(
                wait.pause(),
                "the node does not answer: {status:?}\n{}",
                std::fs::read_to_string(self.log_path(data_dir)).unwrap()
            );
        }
    }

    /// Starts another node of the cluster, and waits until it is ready.
    pub(crate) fn join(&self, first: &Node, id: &str) -> Node {
        self.join_with(first, id, &[])
    }

    /// Does the same with these environment variables.
    pub(crate) fn join_with(&self, first: &Node, id: &str, variables: &[(&str, &str)]) -> Node {
        let address = free_address();
        let data_dir = format!("data-{id}");
        let flags = fake_node(&address, &data_dir).id(id).peer(&first.address);
        let mut command = self.node_command(&flags, &["--label", "site=office"]);
        command.envs(variables.iter().copied());
        let node = Node {
            child: self.spawn_logged(command, &data_dir),
            address,
            registry: registry_file(&self.path(&data_dir), id),
        };

        eventually("the node", || {
            self.run(&["vm", "list", "--addr", &node.address])
                .is_success()
                .then_some(())
        });
        node
    }

    /// Returns the command that starts a node with these flags and further arguments.
    pub(crate) fn node_command(&self, flags: &NodeFlags, extra: &[&str]) -> Command {
        let mut command = self.command(&[]);
        command.args(flags.arguments(extra));
        command
    }

    /// Starts a command whose standard error goes to a new log of this name.
    pub(crate) fn spawn_logged(&self, mut command: Command, name: &str) -> Child {
        let log = File::create(self.log_path(name)).unwrap();
        command.stderr(log).spawn().unwrap()
    }

    /// Returns the path of a log. The log of a node has the name of its data directory.
    pub(crate) fn log_path(&self, name: &str) -> PathBuf {
        self.path(&format!("{name}.log"))
    }

    /// Runs a shell script in the test's folder, and asserts that it succeeds.
    #[track_caller]
    pub(crate) fn shell(&self, script: &str) -> CommandResult {
        let mut shell = Command::new("sh");
        shell.args(["-exc", script]).current_dir(self.path(""));
        CommandResult::of(shell.output().unwrap()).succeeds()
    }

    /// Writes a raw disk with a boot sector and some content.
    pub(crate) fn disk(&self, name: &str, seed: u8) -> String {
        let mut disk: Vec<u8> = (0..3_u32 << 20)
            .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8 ^ seed)
            .collect();
        disk[510..512].copy_from_slice(&[0x55, 0xaa]);
        self.write(name, disk)
    }
}

/// Running node, killed when this value is dropped.
pub(crate) struct Node {
    pub(crate) child: Child,
    pub(crate) address: String,
    pub(crate) registry: PathBuf,
}

impl Node {
    pub(crate) fn registry(&self) -> &str {
        as_text(&self.registry)
    }

    /// Asks the node to stop, and returns its exit code.
    pub(crate) fn stop(&mut self) -> Option<Exit> {
        terminate(&self.child);
        Exit::of(self.child.wait().unwrap())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        blixard_lab::child::kill(&mut self.child);
    }
}
