//! Runs commands as root on another host, through the system's ssh. So the user's keys, jump hosts and known hosts apply.

use std::fs::Permissions;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::PermissionsExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

use super::destination::Destination;
use crate::failure::{Exit, Failure, exit_of};
use crate::support::{confirmation, output};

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
/// Most bytes of a command's standard error that the user sees, counted from the end.
const ERROR_BYTES_MAX: usize = 4096;
/// Lines around the errors of a script. The host's login may print anything before and after them.
const SCRIPT_BEGINS: &str = "blixard-script-begins";
const SCRIPT_ENDS: &str = "blixard-script-ends";
/// Beginning of the line with the id of the user.
const USER_MARK: &str = "blixard-user ";
/// Attempts that a user has for the password of sudo.
const PASSWORD_TRIES_MAX: usize = 3;
/// Most lines of a login's output that an error quotes.
const WORDS_LINES_MAX: usize = 5;

/// A login on a host, as root or as a user who may use sudo.
pub(super) struct Connection {
    pub(super) destination: Destination,
    /// Folder with the socket of the shared connection.
    folder: TempDir,
    way_to_root: WayToRoot,
}

enum WayToRoot {
    IsRoot,
    Sudo,
    SudoWithPassword(String),
}

/// Result of a command on a host.
struct Ended {
    status: ExitStatus,
    /// Result of sending its input. A command that fails also stops reading, so its own error says more.
    sent: std::io::Result<()>,
    output: String,
    errors: Vec<String>,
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
            way_to_root: WayToRoot::IsRoot,
        };

        if connection.user_id().await? != "0" {
            connection.become_root().await?;
        }
        Ok(connection)
    }

    /// Returns the numeric id of the user of the login. If the login runs no commands, the error quotes what the host
    /// has printed.
    async fn user_id(&self) -> anyhow::Result<String> {
        let script = enclosed(&format!("printf '\\n{USER_MARK}%s\\n' \"$(id -u)\""));
        let mut ended = self.execute("sh -s", script.as_bytes()).await?;
        let mut lines = ended.output.lines();
        if let Some(id) = lines.find_map(|line| line.strip_prefix(USER_MARK)) {
            return Ok(id.trim().to_owned());
        }

        // Only standard output is quoted: a forced command prints there, while standard error has the server's banner.
        let words = last_lines(&ended.output, WORDS_LINES_MAX);
        if words.is_empty() && !ended.status.success() {
            return Err(self.failure(ended));
        }
        if words.is_empty() {
            ended.errors.push("its login runs no commands".to_owned());
            return Err(self.failure(ended));
        }
        let message = format!("its login runs no commands, and says: {}", words.join(" "));
        let next_step = "log in as the user that the host names, or as one with a shell";
        Err(Failure::new(Exit::Refused, message)
            .next_step(next_step)
            .into())
    }

    /// Finds out whether sudo needs a password, and asks for that on a terminal.
    async fn become_root(&mut self) -> anyhow::Result<()> {
        self.way_to_root = WayToRoot::Sudo;
        for tries in 0.. {
            let error = match self.run("sh -c true", tokio::io::empty()).await {
                Ok(_) => break,
                Err(error) if exit_of(&error) == Exit::Unreachable => return Err(error),
                Err(error) => error,
            };
            let wants_password = format!("{error:#}").contains("password");
            if !wants_password || tries == PASSWORD_TRIES_MAX || !confirmation::has_terminal() {
                let failure = Failure::new(Exit::Refused, format!("become root: {error:#}"));
                let next_step = "log in as root, or as a user who may use sudo; a password of sudo needs a terminal";
                return Err(failure.next_step(next_step).into());
            }
            let prompt = format!("password of sudo on {}:", self.destination);
            self.way_to_root =
                WayToRoot::SudoWithPassword(confirmation::ask_secret(&prompt).await?);
        }
        Ok(())
    }

    fn ssh(&self) -> Command {
        let mut ssh = Command::new("ssh");
        for option in OPTIONS {
            ssh.args(["-o", option]);
        }
        ssh.args(["-T", "-S"])
            .arg(self.folder.path().join("socket"));
        ssh.args(self.destination.options());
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
        input: impl AsyncRead + Unpin,
    ) -> anyhow::Result<String> {
        // The language of the host must not hide the word "password" in the errors of sudo.
        let (sudo, first_line) = match &self.way_to_root {
            WayToRoot::IsRoot => ("", String::new()),
            WayToRoot::Sudo => ("env LC_ALL=C sudo -n ", String::new()),
            // With -k, sudo ignores cached credentials. So it always reads the line with the password, and the command
            // never gets that line.
            WayToRoot::SudoWithPassword(password) => {
                ("env LC_ALL=C sudo -k -S -p '' ", format!("{password}\n"))
            }
        };
        let input = tokio::io::AsyncReadExt::chain(first_line.as_bytes(), input);
        let ended = self.execute(&format!("{sudo}{command}"), input).await?;
        if !ended.status.success() {
            return Err(self.failure(ended));
        }
        ended.sent.context("send data to the host")?;
        Ok(ended.output)
    }

    fn failure(
        &self,
        Ended {
            status, mut errors, ..
        }: Ended,
    ) -> anyhow::Error {
        let message = errors.pop();
        let message = message.unwrap_or_else(|| format!("ssh has ended with {status}"));
        for line in errors {
            output::note(&format!("{}: {line}", self.destination));
        }
        if status.code() != Some(SSH_FAILED) {
            return anyhow::anyhow!(message);
        }
        let next_step = format!(
            "check that `{}` logs you in",
            self.destination.command_line()
        );
        Failure::new(Exit::Unreachable, message)
            .next_step(next_step)
            .into()
    }

    async fn execute(
        &self,
        command: &str,
        mut input: impl AsyncRead + Unpin,
    ) -> anyhow::Result<Ended> {
        // Standard error goes to a file, because the process of the shared connection may keep a pipe open after the
        // command has ended.
        let errors = tempfile::tempfile_in(self.folder.path()).context("create a file for ssh")?;
        let mut ssh = self.ssh();
        ssh.args(["--", self.destination.host(), command]);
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

        let status = status.context("wait for ssh")?;
        let received = received.context("read the output of ssh")?;
        Ok(Ended {
            status,
            sent: sent.map(drop),
            output: String::from_utf8_lossy(&received).into_owned(),
            errors: last_errors(errors).context("read the errors of ssh")?,
        })
    }

    /// Returns the name or address to which ssh connects, after the aliases of its configuration.
    pub(super) async fn host_name(&self) -> Option<String> {
        let mut ssh = self.ssh();
        ssh.args(["-G", "--", self.destination.host()]);
        let settings = ssh.output().await.ok()?.stdout;
        let settings = String::from_utf8_lossy(&settings);
        let mut names = settings
            .lines()
            .filter_map(|line| line.strip_prefix("hostname "));
        names.next().map(str::to_owned)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut ssh = self.ssh().into_std();
        ssh.args(["-O", "exit", "--", self.destination.host()]);
        // If this fails, the connection ends by itself after a minute.
        let _ = ssh.stdin(Stdio::null()).stderr(Stdio::null()).status();
    }
}

/// Wraps a script so that marker lines separate its standard error from that of the login. The shell reads the whole
/// group in braces before it runs any of it, so a truncated script does nothing.
pub(super) fn enclosed(script: &str) -> String {
    format!(
        "{{\nprintf '\\n{SCRIPT_BEGINS}\\n' >&2\n(\n{script}\n)\nstatus=$?\nprintf '\\n{SCRIPT_ENDS}\\n' >&2\nexit $status\n}} </dev/null\n"
    )
}

/// Returns the last lines of a file of errors. Of a script's errors, it returns only those of the script itself.
fn last_errors(mut file: std::fs::File) -> std::io::Result<Vec<String>> {
    let start = file.metadata()?.len().saturating_sub(OUTPUT_BYTES_MAX);
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;

    let text = String::from_utf8_lossy(&bytes);
    let text = text
        .split_once(SCRIPT_BEGINS)
        .map_or(&*text, |(_, own)| own);
    let text = text.rsplit_once(SCRIPT_ENDS).map_or(text, |(own, _)| own);
    Ok(last_lines(text, usize::MAX))
}

/// Returns the last lines of a text, in a form that cannot control the user's terminal.
fn last_lines(text: &str, count_max: usize) -> Vec<String> {
    let start = text.ceil_char_boundary(text.len().saturating_sub(ERROR_BYTES_MAX));
    let lines = text[start..]
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty());
    let mut lines = Vec::from_iter(lines.map(output::clean));
    lines.split_off(lines.len().saturating_sub(count_max))
}
