//! A node with the fake driver, and its input files.

use std::path::PathBuf;
use std::process::Child;
use std::time::Instant;

pub(crate) use crate::program::{
    CommandResult, TIMEOUT, TestEnv, as_text, command, eventually, free_address, rest_after,
    terminate,
};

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
        let log_name = format!("{data_dir}.log");
        let log = std::fs::File::create(self.path(&log_name)).unwrap();
        let arguments = [
            "node",
            "--id",
            "1",
            "--bind",
            &address,
            "--data-dir",
            data_dir,
            "--hypervisor",
            "fake",
        ];
        let mut command = self.command(&arguments);
        let child = command
            .env("BLIXARD_LABELS", "zone=here")
            .envs(variables.iter().copied())
            .stderr(log)
            .spawn()
            .unwrap();
        let node = Node {
            child,
            address,
            registry: self.path(data_dir).join("node-1-registry.json"),
        };
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let check_started = Instant::now();
            let asked = self.run(&["cluster", "status", "--addr", &node.address]);
            if asked.code == 0 {
                return node;
            }
            let log = || std::fs::read_to_string(self.path(&log_name)).unwrap();
            assert!(
                Instant::now() < deadline,
                "the node does not answer: {asked:?}\n{}",
                log()
            );
            rest_after(check_started);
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
        let mut command = self.command(&[
            "node",
            "--id",
            id,
            "--bind",
            &address,
            "--data-dir",
            &data_dir,
        ]);
        command.args([
            "--peers",
            &first.address,
            "--hypervisor",
            "fake",
            "--label",
            "site=office",
        ]);
        let child = command
            .envs(variables.iter().copied())
            .stderr(std::fs::File::create(self.path(&format!("{data_dir}.log"))).unwrap())
            .spawn()
            .unwrap();
        let node = Node {
            child,
            address,
            registry: self
                .path(&data_dir)
                .join(format!("node-{id}-registry.json")),
        };
        eventually("the node", || {
            (self.run(&["vm", "list", "--addr", &node.address]).code == 0).then_some(())
        });
        node
    }

    /// Runs a shell script in the test's folder, and asserts that it succeeds.
    #[track_caller]
    pub(crate) fn shell(&self, script: &str) -> CommandResult {
        let mut shell = std::process::Command::new("sh");
        shell.args(["-exc", script]).current_dir(self.path(""));
        CommandResult::of(shell.output().unwrap()).ends_with(0)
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
    pub(crate) fn stop(&mut self) -> Option<i32> {
        terminate(&self.child);
        self.child.wait().unwrap().code()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The test may have ended the node already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
