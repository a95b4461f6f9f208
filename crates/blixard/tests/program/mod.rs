//! Helpers for all tests of the program: the binary in its own environment, free ports, and waiting.

pub(crate) mod dashboard;
mod exit;
pub(crate) mod registry;
pub(crate) mod session;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use blixard_core::ErrorCode;
use blixard_lab::cluster::{Pace, Wait, isolate, remove_user_settings};
use nix::sys::signal::Signal;
use serde_json::json;
use tempfile::TempDir;

#[allow(unused_imports, reason = "each test program uses its own part of it")]
pub(crate) use exit::{DOCTOR_FOUND_FAILURE, Exit};

/// Default time limit for a condition. Far longer than needed, because test machines are busy.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for a wait that includes work of an emulated guest. On a busy host, it gets less than a tenth of a processor.
pub(crate) const GUEST_TIMEOUT: Duration = TIMEOUT.saturating_mul(3);

/// Path of the program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_blixard");

/// Creates a command of the program, without the `BLIXARD_` variables of the test's environment.
pub(crate) fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(PROGRAM);
    remove_user_settings(&mut command);
    command
        .args(arguments)
        .env_remove("NO_COLOR")
        .stdin(Stdio::null());
    command
}

/// Returns a command that runs a shell script in a mount namespace of its own. The script gets `command` as arguments.
pub(crate) fn with_own_mounts(script: &str, command: &Command) -> Command {
    let mut wrapped = Command::new("unshare");
    wrapped
        .args(["--mount", "sh", "-c", script, "sh"])
        .arg(command.get_program())
        .args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => wrapped.env(name, value),
            None => wrapped.env_remove(name),
        };
    }
    wrapped
}

/// Output and exit code of a command.
#[derive(Debug)]
pub(crate) struct CommandResult {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CommandResult {
    pub(crate) fn of(output: Output) -> Self {
        Self {
            code: output.status.code().expect("the command ended by itself"),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }

    pub(crate) fn is_success(&self) -> bool {
        self.has_exit(Exit::Success)
    }

    pub(crate) fn has_exit(&self, exit: Exit) -> bool {
        self.code == i32::from(exit)
    }

    /// Asserts that the command has succeeded. Shows all output otherwise.
    #[track_caller]
    pub(crate) fn succeeds(self) -> Self {
        self.ends_with(Exit::Success)
    }

    /// Asserts the exit code: an [`Exit`], or the number that a command in a guest has chosen.
    #[track_caller]
    pub(crate) fn ends_with(self, code: impl Into<i32>) -> Self {
        assert_eq!(self.code, code.into(), "{self:?}");
        self
    }

    /// Asserts the code of the error. The command must have run with `-o json`, which prints that code.
    #[track_caller]
    pub(crate) fn with_code(self, code: ErrorCode) -> Self {
        assert_eq!(self.json()["error"]["code"], json!(code), "{self:?}");
        self
    }

    #[track_caller]
    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Environment of one test: a folder for its files, which also has the state of its user.
pub(crate) struct TestEnv {
    dir: TempDir,
    program: String,
    has_host_numbers: bool,
}

impl TestEnv {
    pub(crate) fn new() -> Self {
        Self::with_program(PROGRAM)
    }

    /// Creates an environment whose commands and nodes are those of another build of the program.
    pub(crate) fn with_program(program: &str) -> Self {
        blixard_lab::enter_own_session();
        Self {
            dir: tempfile::tempdir().unwrap(),
            program: program.to_owned(),
            has_host_numbers: false,
        }
    }

    /// Makes the output name nodes by their numbers. Nodes on one machine share its name, which identifies a node only
    /// while it is the only one.
    pub(crate) fn with_host_numbers(mut self) -> Self {
        self.has_host_numbers = true;
        self
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir().join(name)
    }

    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        let path = self.path(name);
        std::fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        self.command_of(&self.program, arguments)
    }

    /// Creates a command of another build of the program.
    pub(crate) fn command_of(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        isolate(&mut command, self.dir());
        command
            .args(arguments)
            .env_remove("NO_COLOR")
            .env("XDG_CACHE_HOME", self.path("cache"));
        // With the default, nodes empty their trash on a machine that has less than 20 GiB free.
        command.env("BLIXARD_TRASH_RESERVE_MAX_GIB", "1");
        if self.has_host_numbers {
            command.env("BLIXARD_HOST_NUMBERS", "1");
        }
        command
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> CommandResult {
        CommandResult::of(self.command(arguments).output().unwrap())
    }
}

pub(crate) fn as_text(path: &Path) -> &str {
    path.to_str().unwrap()
}

pub(crate) fn terminate(child: &Child) {
    signal(child, Signal::SIGTERM);
}

pub(crate) fn signal(child: &Child, signal: Signal) {
    blixard_lab::child::signal(child, signal).unwrap();
}

/// Waits for a condition, for at most [`TIMEOUT`].
#[track_caller]
pub(crate) fn eventually<T>(what: &str, check: impl FnMut() -> Option<T>) -> T {
    eventually_within(TIMEOUT, what, check)
}

/// Waits for a condition, for at most `timeout`.
#[track_caller]
pub(crate) fn eventually_within<T>(
    timeout: Duration,
    what: &str,
    mut check: impl FnMut() -> Option<T>,
) -> T {
    let mut wait = Wait::begin(timeout, Pace::Sparing);
    loop {
        if let Some(found) = check() {
            return found;
        }
        assert!(wait.pause(), "timeout while waiting for {what}");
    }
}

/// Returns a port of this host address that no other test gets. The TCP port 1000 above it is free as well.
pub(crate) fn free_port(host: &str) -> u16 {
    blixard_lab::free_port(host.parse().unwrap()).unwrap()
}

/// Returns a loopback address with such a port.
pub(crate) fn free_address() -> String {
    format!("127.0.0.1:{}", free_port("127.0.0.1"))
}
