//! Runs commands as root on another host, through the system's ssh. So the user's keys, jump hosts and known hosts apply.

use std::fmt;
use std::fs::Permissions;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::str::FromStr;
use std::time::Duration;

use anyhow::Context;
use serde::Serialize;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

use crate::failure::{Exit, Failure, exit_of};
use crate::support::output;

const OPTIONS: [&str; 7] = [
    // All commands share one connection, so ssh asks for a password only once.
    "ControlMaster=auto",
    "ControlPersist=60",
    "ConnectTimeout=20",
    "ServerAliveInterval=15",
    "ServerAliveCountMax=4",
    // The user's settings for a shell on that host do not apply.
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
];
/// Exit code with which ssh reports its own failures.
const SSH_FAILED: i32 = 255;
/// Time limit of one command. It allows for the upload of a package over 1 Mbit/s, and for the download of QEMU.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(30 * 60);
/// Most output of one command.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// Size of the end of a command's errors that the user sees.
const ERROR_BYTES_MAX: u64 = 4096;
const DESTINATION_BYTES_MAX: usize = 512;

/// A host as ssh takes it, such as `ada@attic` or `ssh://root@rack:2222`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Destination(String);

impl FromStr for Destination {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "@.:_-+%/[]".contains(c);
        // ssh would take a leading hyphen for an option.
        let has_option = text.split('@').any(|part| part.starts_with('-'));
        if text.is_empty()
            || text.len() > DESTINATION_BYTES_MAX
            || has_option
            || !text.chars().all(is_plain)
        {
            return Err("name a host as for ssh, as in root@rack or ssh://ada@attic:2222");
        }
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A login on a host, as root or as a user who may use sudo.
pub(super) struct Connection {
    pub(super) destination: Destination,
    /// Folder with the socket of the shared connection.
    folder: TempDir,
    needs_sudo: bool,
}

impl Connection {
    pub(super) async fn open(destination: Destination) -> anyhow::Result<Self> {
        // The user's own temporary folder may be too long for the path of a socket.
        let folder = tempfile::Builder::new()
            .prefix("blixard-ssh-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in("/tmp")
            .context("create a folder for ssh")?;
        let mut connection = Self {
            destination,
            folder,
            needs_sudo: false,
        };

        // The login shell may print a greeting first.
        let user = connection.run("id -u", tokio::io::empty()).await?;
        if user.lines().last() == Some("0") {
            return Ok(connection);
        }

        connection.needs_sudo = true;
        match connection.run("true", tokio::io::empty()).await {
            Ok(_) => Ok(connection),
            Err(error) if exit_of(&error) == Exit::Unreachable => Err(error),
            Err(error) => {
                let failure = Failure::new(Exit::Refused, format!("become root: {error:#}"));
                let next_step = "log in as root, or as a user who may use sudo without a password";
                Err(failure.next_step(next_step).into())
            }
        }
    }

    fn ssh(&self) -> Command {
        let mut ssh = Command::new("ssh");
        for option in OPTIONS {
            ssh.args(["-o", option]);
        }
        ssh.args(["-T", "-S"])
            .arg(self.folder.path().join("socket"));
        ssh.kill_on_drop(true);
        ssh
    }

    /// Runs a command as root, and returns its output. The user's login shell reads `command`, and all users of the host
    /// can see it. So it has only plain words, and all else belongs in `input`.
    ///
    /// The last line of its errors becomes the error, and earlier lines are printed.
    pub(super) async fn run(
        &self,
        command: &str,
        mut input: impl AsyncRead + Unpin,
    ) -> anyhow::Result<String> {
        // The process of the shared connection may keep a pipe open after the command has ended.
        let errors = tempfile::tempfile_in(self.folder.path()).context("create a file for ssh")?;
        let sudo = if self.needs_sudo { "sudo -n " } else { "" };
        let mut ssh = self.ssh();
        ssh.args(["--", &self.destination.0, &format!("{sudo}{command}")]);
        ssh.stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors.try_clone()?);
        let mut child = ssh.spawn().map_err(|error| {
            Failure::new(Exit::Failure, format!("start ssh: {error}"))
                .next_step("install OpenSSH's client, such as the package openssh-client")
        })?;

        let mut stdin = child.stdin.take().expect("the input is piped");
        let stdout = child.stdout.take().expect("the output is piped");
        // The input ends when this block drops it.
        let send = async move { tokio::io::copy(&mut input, &mut stdin).await };
        let receive = async move {
            let mut bytes = Vec::new();
            let read = stdout.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await;
            read.map(|_| bytes)
        };
        let work = async { tokio::join!(send, receive, child.wait()) };
        let Ok((sent, received, status)) = tokio::time::timeout(COMMAND_TIME_MAX, work).await
        else {
            let minutes = COMMAND_TIME_MAX.as_secs() / 60;
            let message = format!("the host has not finished within {minutes} minutes");
            return Err(Failure::new(Exit::WaitFailed, message).into());
        };

        // A command that fails also stops reading, so its own error says more.
        let status = status.context("wait for ssh")?;
        if !status.success() {
            let mut lines = last_errors(errors).context("read the errors of ssh")?;
            let message = lines.pop();
            let message = message.unwrap_or_else(|| format!("ssh has ended with {status}"));
            for line in lines {
                output::note(&format!("{}: {line}", self.destination));
            }
            if status.code() == Some(SSH_FAILED) {
                let next_step = format!("check that `ssh {}` logs you in", self.destination);
                let failure = Failure::new(Exit::Unreachable, message);
                return Err(failure.next_step(next_step).into());
            }
            anyhow::bail!(message);
        }
        sent.context("send data to the host")?;
        let received = received.context("read the output of ssh")?;
        Ok(String::from_utf8_lossy(&received).into_owned())
    }

    /// Returns the name or address to which ssh connects, after the aliases of its configuration.
    pub(super) async fn host_name(&self) -> Option<String> {
        let mut ssh = self.ssh();
        ssh.args(["-G", "--", &self.destination.0]);
        let settings = ssh.output().await.ok()?.stdout;
        let settings = String::from_utf8_lossy(&settings);
        let mut names = settings
            .lines()
            .filter_map(|it| it.strip_prefix("hostname "));
        names.next().map(str::to_owned)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut ssh = self.ssh().into_std();
        ssh.args(["-O", "exit", "--", &self.destination.0]);
        // If this fails, the connection ends by itself after a minute.
        let _ = ssh.stdin(Stdio::null()).stderr(Stdio::null()).status();
    }
}

/// Returns the last lines of a file of errors, in a form that cannot control the user's terminal.
fn last_errors(mut file: std::fs::File) -> std::io::Result<Vec<String>> {
    let start = file.metadata()?.len().saturating_sub(ERROR_BYTES_MAX);
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(ERROR_BYTES_MAX).read_to_end(&mut bytes)?;

    let text = String::from_utf8_lossy(&bytes);
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    Ok(lines.map(output::clean).collect())
}
