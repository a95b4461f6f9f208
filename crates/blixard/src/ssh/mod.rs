//! Runs OpenSSH's client for `blixard run`, `vm ssh`, `vm exec` and `vm cp`.
//!
//! This process holds the tunnel, and ssh gets a socket to it. So the command can tell a lost connection from a refused
//! login and from the end of the guest's program. ssh reads no configuration file. It checks no host key, because the
//! tunnel already leads to exactly one guest.

pub(crate) mod arguments;
pub(crate) mod boot;
mod command;
pub(crate) mod config;
pub(crate) mod copy;
pub(crate) mod login;
pub(crate) mod proxy;
pub(crate) mod rotation;
mod signals;

use std::io::IsTerminal;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use blixard_api::{Client, ssh};
use blixard_runtime::tasks;
use nix::sys::signal::Signal;
use tempfile::TempDir;
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
pub(crate) use arguments::{Access, Destination, ExecArgs, Patience, Session, SshArgs};
use command::quoted;
use signals::Signals;

/// Exit code of ssh for its own failures.
const SSH_FAILED: i32 = Exit::NoLogin as i32;
/// Time for ssh to restore the terminal after its connection has ended.
const END_TIME: Duration = Duration::from_secs(2);
/// Wait after ssh has ended, so that its last message still leaves through the tunnel. Without the wait, the guest logs
/// a connection reset.
const LAST_MESSAGE_TIME: Duration = Duration::from_millis(5);
/// Time limit for sending a signal to the guest's command.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest path of a temporary folder for sockets. With their names it must stay below 108 bytes.
const TEMP_PATH_BYTES_MAX: usize = 50;
/// Files in the temporary folder: the socket to the tunnel, that for further sessions, and the messages of ssh.
const TUNNEL_SOCKET: &str = "tunnel";
const CONTROL_SOCKET: &str = "control";
const LOG: &str = "log";

/// Runs a shell or a command in the guest, and ends this process with its exit code. Returns only on failure.
pub(crate) async fn run(node: &NodeAddress, session: Session) -> anyhow::Result<()> {
    let code = node
        .ask(async |client| supervise(client, node, &session).await)
        .await?;
    std::process::exit(code)
}

async fn supervise(client: &Client, node: &NodeAddress, session: &Session) -> anyhow::Result<i32> {
    let Session {
        to,
        access,
        command,
        ..
    } = session;
    let mut signals = Signals::listen()?;
    let (identity, greeted) = tokio::select! {
        reached = reach(client, node, to, access) => reached?,
        (signal, _) = signals.next() => return Ok(code_of(signal)),
    };

    let is_interactive =
        command.is_none() && !session.has_no_input && std::io::stdin().is_terminal();
    let has_terminal = session.wants_terminal.unwrap_or(is_interactive);
    let line = command
        .as_ref()
        .map(|command| command.line(greeted.has_posix_shell()));
    let mut ssh = Ssh::start(greeted, to, identity, |ssh| {
        ssh.arg(if has_terminal { "-tt" } else { "-T" });
        ssh.args(session.has_no_input.then_some("-n"))
            .args(session.forwards_agent.then_some("-A"));
        ssh.args(["--", &to.host()]).args(line);
    })?;

    // The last signal that was forwarded to the guest's command.
    let mut passed = None;
    loop {
        let (signal, is_repeated) = tokio::select! {
            // ssh exits with 255 if a signal has ended the guest's program. For a command, the wrapper `PARENT` of
            // `command.rs` reports 128 + N instead. A plain shell has no wrapper, so the code is computed here from the
            // forwarded signal.
            code = ssh.wait() => return code.map(|code| passed.filter(|_| code == SSH_FAILED).map_or(code, code_of)),
            received = signals.next() => received,
        };
        // Forwards the signal, and turns a second Ctrl-C into SIGKILL. An interactive terminal needs neither: the guest
        // gets its keys directly, and a hangup when the connection ends.
        if !(has_terminal && std::io::stdin().is_terminal()) {
            let is_passed = tokio::select! {
                is_passed = ssh.signal_command(if is_repeated { Signal::SIGKILL } else { signal }) => is_passed,
                () = signals.repetition() => {
                    // The guest is slow or hangs, and the user wants to leave.
                    let _ = timeout(END_TIME, ssh.signal_command(Signal::SIGKILL)).await;
                    false
                }
            };
            if is_passed && !is_repeated {
                passed = Some(signal);
                continue;
            }
        }
        ssh.hang_up().await;
        return Ok(code_of(signal));
    }
}

/// Returns the exit code of a program that a signal has ended.
fn code_of(signal: Signal) -> i32 {
    128 + signal as i32
}

/// Returns the options of the login, and a tunnel to the guest's ssh server.
async fn reach(
    client: &Client,
    node: &NodeAddress,
    to: &Destination,
    access: &Access,
) -> anyhow::Result<(Vec<String>, boot::Greeted)> {
    let identity = login::prepare(client, node, to, access).await?;
    Ok((
        identity,
        boot::wait_for_ssh(client, &to.vm, access.patience.time).await?,
    ))
}

/// A running ssh, and its connection to a guest.
struct Ssh {
    process: Child,
    to: Destination,
    folder: TempDir,
    /// Task that copies bytes between the socket of ssh and the tunnel.
    carrier: AbortOnDropHandle<()>,
    /// Reason why the connection ended while ssh still needed it.
    loss: Arc<OnceLock<String>>,
}

impl Ssh {
    /// Starts the guest's SFTP server. Returns its input and output too.
    async fn sftp(
        client: &Client,
        node: &NodeAddress,
        to: &Destination,
        access: &Access,
    ) -> anyhow::Result<(Self, ChildStdin, ChildStdout)> {
        let (identity, greeted) = reach(client, node, to, access).await?;
        let mut ssh = Self::start(greeted, to, identity, |ssh| {
            ssh.args(["-T", "-s", "--", &to.host(), "sftp"])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped());
        })?;
        let (input, output) = ssh
            .process
            .stdin
            .take()
            .zip(ssh.process.stdout.take())
            .expect("both are piped");
        Ok((ssh, input, output))
    }

    /// Starts ssh with the options of a login. `finish` adds the other arguments.
    fn start(
        greeted: boot::Greeted,
        to: &Destination,
        identity: Vec<String>,
        finish: impl FnOnce(&mut Command),
    ) -> anyhow::Result<Self> {
        let folder = private_folder().context("make a temporary folder")?;
        let path = |name: &str| folder.path().join(name);
        let listener =
            tokio::net::UnixListener::bind(path(TUNNEL_SOCKET)).context("make a socket for ssh")?;
        let program = std::env::current_exe().context("find this program")?;
        let proxy = [
            &*program.to_string_lossy(),
            "vm",
            "ssh-proxy",
            "--socket",
            &path(TUNNEL_SOCKET).to_string_lossy(),
        ]
        .map(|word| quoted(word).replace('%', "%%"));

        let mut command = ssh_command();
        let own = [
            format!("ProxyCommand {} %h", proxy.join(" ")),
            "ProxyUseFdpass yes".to_owned(),
        ];
        let options = own
            .into_iter()
            .chain(config::HOST_OPTIONS.map(str::to_owned))
            .chain(identity);
        command.args(options.flat_map(|option| ["-o".to_owned(), option]));
        command
            .arg("-E")
            .arg(path(LOG))
            .args(["-M", "-S"])
            .arg(path(CONTROL_SOCKET));
        finish(&mut command);
        let process = command.spawn().context("start sh")?;

        let loss = Arc::default();
        let carrier = AbortOnDropHandle::new(tasks::spawn(proxy::serve(
            listener,
            greeted,
            Arc::clone(&loss),
        )));
        Ok(Self {
            process,
            to: to.clone(),
            folder,
            carrier,
            loss,
        })
    }

    /// Waits until ssh ends. Returns the exit code of the guest's program, or the reason why there is none.
    async fn wait(&mut self) -> anyhow::Result<i32> {
        let status = tokio::select! {
            status = self.process.wait() => status.context("wait for ssh")?,
            never = signals::follow_stops() => match never {},
        };
        tokio::time::sleep(LAST_MESSAGE_TIME).await;

        // ssh creates its log before anything else, so a missing log means that ssh did not start.
        let log = std::fs::read(self.folder.path().join(LOG));
        let code = status
            .code()
            .with_context(|| format!("ssh has ended with {status}"))?;
        if log.is_err() && code != 0 {
            return Err(Failure::new(Exit::Failure, "ssh did not start")
                .next_step("install the OpenSSH client")
                .into());
        }
        let log = String::from_utf8_lossy(&log.unwrap_or_default()).into_owned();
        if let Some(failure) =
            failure(&self.to, &log, self.loss.get()).filter(|_| code == SSH_FAILED)
        {
            return Err(failure.into());
        }
        Ok(code)
    }

    /// Sends a signal to the guest's command, through a second session. Returns false if no command got it.
    async fn signal_command(&self, signal: Signal) -> bool {
        let mut second = ssh_command();
        second
            .args(["-o", "ProxyCommand false", "-S"])
            .arg(self.folder.path().join(CONTROL_SOCKET));
        second.args(["--", &self.to.host(), &command::signal_others(signal)]);
        second
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        timeout(SIGNAL_TIMEOUT, second.status())
            .await
            .is_ok_and(|status| status.is_ok_and(|status| status.success()))
    }

    /// Ends the connection, and waits for ssh.
    async fn hang_up(mut self) {
        self.carrier.abort();
        // Dropping the process kills it.
        let _ = timeout(END_TIME, self.process.wait()).await;
    }
}

/// Returns ssh without a configuration. It ignores the signals that a terminal sends to all processes of a command:
/// they are meant for the guest's program.
fn ssh_command() -> Command {
    let mut command = Command::new("/bin/sh");
    command.args([
        "-c",
        "trap '' HUP INT QUIT TERM; exec ssh -F /dev/null \"$@\"",
        "sh",
    ]);
    // With this variable, the VM of a container runs the command line with its own shell, as the wrappers of
    // `command.rs` need. It runs the lines of other ssh clients in the container. Other servers ignore the variable.
    command.args(["-o", "SetEnv BLIXARD_CLIENT=1"]);
    // ssh runs its proxy command with this shell.
    command.env("SHELL", "/bin/sh").kill_on_drop(true);
    command
}

/// Returns the settings that ssh would use for a host, with the user's configuration or without it.
async fn settings(to: &Destination, with_configuration: bool) -> String {
    let mut ssh = Command::new("ssh");
    let without: &[&str] = if with_configuration {
        &[]
    } else {
        &["-F", "/dev/null"]
    };
    let printed = ssh
        .args(without)
        .args(["-G", "--", &to.host()])
        .stdin(Stdio::null())
        .output()
        .await;
    printed
        .map(|printed| String::from_utf8_lossy(&printed.stdout).into_owned())
        .unwrap_or_default()
}

fn private_folder() -> std::io::Result<TempDir> {
    // ssh expands some characters in the path of its socket.
    let is_usable = |path: &PathBuf| {
        path.is_absolute()
            && path
                .to_str()
                .is_some_and(|text| text.len() <= TEMP_PATH_BYTES_MAX && quoted(text) == text)
    };
    let parent = Some(std::env::temp_dir()).filter(is_usable);
    let mut folder = tempfile::Builder::new();
    folder
        .prefix("blixard-ssh-")
        .permissions(std::fs::Permissions::from_mode(0o700));
    folder.tempdir_in(parent.as_deref().unwrap_or(Path::new("/tmp")))
}

/// Explains the exit code 255 of ssh. Returns `None` if it is the code of the guest's program.
fn failure(to: &Destination, log: &str, loss: Option<&String>) -> Option<Failure> {
    let Destination { user, vm } = to;
    let lines: Vec<&str> = log
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect();
    let said = lines.join("; ");

    let (message, next_step) = if log.contains("Permission denied (")
        || log.contains("Too many authentication")
    {
        let next_step = if user == ssh::USER {
            format!(
                "the guest must have run cloud-init, and allow root to log in with a key. `blixard vm logs {vm}` shows its \
                 boot, and `blixard vm console {vm}` its console. USER@{vm} logs in with a key of your own"
            )
        } else {
            format!(
                "name your key with --identity FILE; it must be in ~{user}/.ssh/authorized_keys of the guest. \
                 `blixard vm ssh {vm}` logs in as root, and needs no key"
            )
        };
        (format!("VM {vm} refused the login as {user}"), next_step)
    } else if log.contains("subsystem request failed") {
        let next_step = format!(
            "install OpenSSH's sftp-server in the guest, or pipe tar through `blixard vm exec {vm}`"
        );
        (format!("VM {vm} has no SFTP server"), next_step)
    } else if let Some(loss) = loss {
        let next_step = format!(
            "a command may still run in the guest; `blixard vm show {vm}` shows the VM's state"
        );
        (format!("lost the connection to VM {vm}: {loss}"), next_step)
    } else if !lines.is_empty() {
        (
            format!("ssh to VM {vm} failed: {said}"),
            format!("`blixard vm console {vm}` works without ssh"),
        )
    } else {
        return None;
    };
    Some(Failure::new(Exit::NoLogin, message).next_step(next_step))
}
