//! Queries nodes through the `blixard` binary, with a time limit on each command.

use super::{Cluster, POLL, TIMEOUT};
use crate::{guest, process};
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Instant;

impl Cluster {
    /// Builds a command of the binary under test on a node's host. It runs in the environment of the cluster, without
    /// the user's own settings for Blixard.
    pub(super) fn command<S: AsRef<str>>(&self, node: u64, arguments: &[S]) -> Command {
        let mut command = match self.simulated_hosts.get(&node) {
            Some(simulated) => simulated.lab.command(simulated.host, &self.binary),
            None => Command::new(&self.binary),
        };
        command
            .args(arguments.iter().map(AsRef::as_ref))
            .current_dir(&self.dir)
            .stdin(Stdio::null());
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("BLIXARD_") {
                command.env_remove(name);
            }
        }
        // The command must not use the contexts of the user who runs this task.
        command
            .env("BLIXARD_STATE_DIR", self.state_dir())
            .env("BLIXARD_CONFIG_DIR", self.state_dir());
        command
    }

    /// Builds a command that queries the given node.
    pub fn command_to(&self, node: u64, arguments: &[&str]) -> Command {
        let mut command = self.command(node, arguments);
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
        let mut stdin = child.stdin.take().expect("stdin was piped just now");
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let out = thread::spawn(|| read_all(stdout));
        let err = thread::spawn(|| read_all(stderr));
        // The input fits into the pipe's buffer. If the command ended without reading it, the command's own error is
        // reported.
        let _ = stdin.write_all(input.as_bytes());
        drop(stdin);
        let deadline = Instant::now() + TIMEOUT;
        let ended = loop {
            if let Some(status) = child
                .try_wait()
                .with_context(|| format!("wait for `{shown}`"))?
            {
                break Ok(status);
            }
            let timed_out = || anyhow::anyhow!("no end within {TIMEOUT:?}");
            let error = self
                .interrupt
                .check()
                .err()
                .or_else(|| (Instant::now() > deadline).then(timed_out));
            if let Some(error) = error {
                child
                    .kill()
                    .and_then(|()| child.wait())
                    .with_context(|| format!("kill `{shown}`"))?;
                break Err(error);
            }
            thread::sleep(POLL);
        };
        let out = out.join().expect("reading does not panic");
        let err = err.join().expect("reading does not panic");
        let status = ended.with_context(|| format!("`{shown}` on node {node}: {}", err.trim()))?;
        ensure!(
            status.success(),
            "`{shown}` on node {node} ended with {status}: {}{}",
            err.trim(),
            out.trim()
        );
        Ok(out)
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

fn at<'a, T>(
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
    at(view, pointer, "number", Value::as_u64)
}

/// Returns the text at a JSON pointer.
pub fn text<'a>(view: &'a Value, pointer: &str) -> Result<&'a str> {
    at(view, pointer, "text", Value::as_str)
}

/// Returns the list at a JSON pointer.
pub fn array<'a>(view: &'a Value, pointer: &str) -> Result<&'a Vec<Value>> {
    at(view, pointer, "list", Value::as_array)
}
