//! Queries nodes through the `blixard` binary, with a time limit on each command.

use super::{Cluster, PACE};
use crate::{guest, process};
use anyhow::{Context, Result, bail, ensure};
use blixard_lab::cluster::Wait;
use serde_json::Value;
use std::io::{Read, Write};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;

impl Cluster {
    /// Builds a command of the binary under test on a node's host. It runs in the environment of the cluster, without
    /// the user's own settings for Blixard. The words of `wrapper` precede the binary.
    pub(super) fn command<S: AsRef<str>>(
        &self,
        node: u64,
        wrapper: &[String],
        arguments: &[S],
    ) -> Command {
        let mut command = match wrapper {
            [] => self.nodes.command(node, &self.binary),
            [tool, flags @ ..] => {
                let mut command = self.nodes.command(node, tool.as_ref());
                command.args(flags).arg(&self.binary);
                command
            }
        };
        command.args(arguments.iter().map(AsRef::as_ref));
        command.env("BLIXARD_CONFIG_DIR", self.state_dir());
        command
    }

    /// Builds a command that queries the given node.
    pub fn command_to(&self, node: u64, arguments: &[&str]) -> Command {
        let mut command = self.command(node, &[], arguments);
        command.env("BLIXARD_NODE_ADDR", self.registry(node));
        command
    }

    /// Imports the tiny guest as an image, with one of its initial ramdisks.
    pub fn import_guest(&self, node: u64, name: &str, initrd: &str) -> Result<Value> {
        self.import_guest_with(node, name, initrd, "console=ttyS0 quiet")
    }

    /// Does the same with these kernel arguments.
    pub fn import_guest_with(
        &self,
        node: u64,
        name: &str,
        initrd: &str,
        cmdline: &str,
    ) -> Result<Value> {
        let [kernel, initrd] =
            [guest::KERNEL, initrd].map(|file| guest::folder().join(file).display().to_string());
        let files = [
            "--kernel",
            &kernel,
            "--initrd",
            &initrd,
            "--cmdline",
            cmdline,
        ];
        self.ask_json(
            node,
            &[&["image", "import", "--name", name], &files[..]].concat(),
        )
    }

    /// Runs a command that queries the given node, and returns its output. Returns an error when it does not exit with
    /// 0.
    pub fn ask(&self, node: u64, arguments: &[&str]) -> Result<String> {
        self.ask_with_input(node, arguments, "")
    }

    /// Like [`Cluster::ask`], with text for the command's standard input.
    pub fn ask_with_input(&self, node: u64, arguments: &[&str], input: &str) -> Result<String> {
        let mut command = self.command_to(node, arguments);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let shown = process::shown(&command);
        let mut child = command
            .spawn()
            .with_context(|| format!("start `{shown}`"))?;

        // Threads read the output, because a command blocks when a pipe is full.
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let stdout_reader = thread::spawn(|| read_all(stdout));
        let stderr_reader = thread::spawn(|| read_all(stderr));

        // The input fits into the pipe's buffer. If the command ended without reading it, the command's own error is
        // reported.
        let mut stdin = child.stdin.take().expect("stdin was piped just now");
        let _ = stdin.write_all(input.as_bytes());
        drop(stdin);

        let ended = self.wait_for_command(&mut child);
        if ended.is_err() {
            // The readers return only when the command has ended.
            blixard_lab::child::kill(&mut child);
        }
        let stdout = stdout_reader.join().expect("reading does not panic");
        let stderr = stderr_reader.join().expect("reading does not panic");

        let status =
            ended.with_context(|| format!("`{shown}` on node {node}: {}", stderr.trim()))?;
        ensure!(
            status.success(),
            "`{shown}` on node {node} ended with {status}: {}{}",
            stderr.trim(),
            stdout.trim()
        );
        Ok(stdout)
    }

    /// Waits for the end of a command. Returns an error after the time limit, or when the user interrupts the task.
    fn wait_for_command(&self, child: &mut Child) -> Result<ExitStatus> {
        let mut wait = Wait::begin(self.timeout, PACE);
        loop {
            if let Some(status) = child.try_wait().context("wait for the command")? {
                return Ok(status);
            }
            self.interrupt.check()?;
            ensure!(wait.pause(), "no end within {:?}", self.timeout);
        }
    }

    /// Runs a command that queries the given node, and returns its JSON output.
    pub fn ask_json(&self, node: u64, arguments: &[&str]) -> Result<Value> {
        let answer = self.ask(node, &[arguments, &["-o", "json"]].concat())?;
        serde_json::from_str(&answer)
            .with_context(|| format!("`blixard {}` answered {answer:?}", arguments.join(" ")))
    }
}

fn read_all(stream: Option<impl Read>) -> String {
    let mut bytes = Vec::new();
    if let Some(mut stream) = stream {
        // If reading fails, the text up to the failure is returned.
        let _ = stream.read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Reads the value at a JSON pointer. `kind` names the expected type in the error.
fn read_at<'a, T>(
    view: &'a Value,
    pointer: &str,
    kind: &str,
    read: impl Fn(&'a Value) -> Option<T>,
) -> Result<T> {
    match view.pointer(pointer).and_then(read) {
        Some(found) => Ok(found),
        None => bail!("no {kind} at {pointer} of {view}"),
    }
}

/// Returns the number at a JSON pointer.
pub fn unsigned(view: &Value, pointer: &str) -> Result<u64> {
    read_at(view, pointer, "number", Value::as_u64)
}

/// Returns the text at a JSON pointer.
pub fn text<'a>(view: &'a Value, pointer: &str) -> Result<&'a str> {
    read_at(view, pointer, "text", Value::as_str)
}

/// Returns the list at a JSON pointer.
pub fn array<'a>(view: &'a Value, pointer: &str) -> Result<&'a Vec<Value>> {
    read_at(view, pointer, "list", Value::as_array)
}
