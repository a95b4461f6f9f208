//! Arguments of `blixard vm ssh` and `vm exec`, and the session that they ask for.

use std::ffi::OsString;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use blixard_api::ssh;
use blixard_core::VmName;
use clap::{ArgAction, Args};

use super::command::GuestCommand;
use crate::support::values;

/// Ending of the host names that the configuration of ssh covers.
pub(crate) const DOMAIN: &str = ".blixard";

/// A VM, and the user to log in as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) user: String,
    pub(crate) vm: VmName,
}

impl FromStr for Destination {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let (user, vm) = text.rsplit_once('@').unwrap_or((ssh::USER, text));
        let user = user_name(user)?;
        let vm = vm
            .strip_suffix(DOMAIN)
            .unwrap_or(vm)
            .parse()
            .map_err(|error| format!("{error}"))?;
        Ok(Self { user, vm })
    }
}

impl Destination {
    pub(super) fn host(&self) -> String {
        format!("{}@{}{DOMAIN}", self.user, self.vm)
    }
}

fn user_name(text: &str) -> Result<String, String> {
    if text.is_empty()
        || text.starts_with('-')
        || !text
            .chars()
            .all(|c| c.is_alphanumeric() || "._-".contains(c))
    {
        return Err(format!("{text:?} is not the name of a user"));
    }
    Ok(text.to_owned())
}

/// Parses `NAME=VALUE`, or a name whose value this process has.
fn variable(text: &str) -> Result<OsString, String> {
    let name = text.split_once('=').map_or(text, |(name, _)| name);
    let is_name = name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if !is_name {
        return Err("expected NAME=VALUE, with letters, digits and _ in the name".to_owned());
    }

    let mut assignment = OsString::from(text);
    if name == text {
        assignment.push("=");
        assignment.push(
            std::env::var_os(name)
                .ok_or_else(|| format!("{name} is not set here: write {name}=VALUE"))?,
        );
    }
    Ok(assignment)
}

/// Time limit for a guest that still boots.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Patience {
    /// Wait at most this long for the guest's ssh server.
    #[arg(long = "wait", alias = "timeout", value_name = "TIME", default_value = "5m", value_parser = values::duration)]
    pub(crate) time: Duration,
}

/// Flags of all commands that log in.
#[derive(Debug, Args)]
pub(crate) struct Access {
    /// Log in with this private key. Default for root: a certificate of the cluster; for other users: your ssh keys.
    #[arg(long, value_name = "FILE")]
    pub(super) identity: Option<PathBuf>,
    #[command(flatten)]
    pub(super) patience: Patience,
}

/// Flags for the input and output of a command.
#[derive(Debug, Args)]
struct Streams {
    /// Give the command a terminal.
    #[arg(short, long, action = ArgAction::Count, overrides_with = "no_tty")]
    tty: u8,
    /// Give the command no terminal. This is the default for a command.
    #[arg(short = 'T', long)]
    no_tty: bool,
    /// Do not pass standard input to the command, as with `ssh -n`. Use this in a shell loop that reads input.
    #[arg(short = 'n', long)]
    no_stdin: bool,
}

impl Streams {
    fn wants_terminal(&self) -> Option<bool> {
        (self.tty > 0 || self.no_tty).then_some(self.tty > 0)
    }
}

/// Arguments of `blixard vm ssh`.
#[derive(Debug, Args)]
#[command(mut_arg("identity", |identity| identity.short('i')))]
pub(crate) struct SshArgs {
    /// The VM.
    #[arg(value_name = "[USER@]NAME")]
    to: Destination,
    /// Run this command line in the guest's shell, as ssh does. Several words after `--` arrive unchanged instead.
    #[arg(value_name = "COMMAND", trailing_var_arg = true)]
    command: Vec<OsString>,
    #[command(flatten)]
    streams: Streams,
    /// Log in as this user, as with USER@NAME.
    #[arg(short = 'l', long, value_name = "USER", value_parser = user_name)]
    login: Option<String>,
    /// Let the guest use the keys of your ssh-agent during the session.
    #[arg(short = 'A', long)]
    forward_agent: bool,
    #[command(flatten)]
    access: Access,
}

/// Arguments of `blixard vm exec`.
#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    /// The VM.
    #[arg(value_name = "[USER@]NAME")]
    to: Destination,
    /// The program and its arguments, which arrive unchanged. A single word is a command line for the guest's shell.
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
    #[command(flatten)]
    streams: Streams,
    /// Pass your standard input to the command. This is the default.
    #[arg(short, long, conflicts_with = "no_stdin")]
    interactive: bool,
    /// Set this environment variable. Without a value, use the value from your shell. May be repeated.
    #[arg(short, long, value_name = "NAME[=VALUE]", value_parser = variable)]
    env: Vec<OsString>,
    /// Run the command in this folder.
    #[arg(short, long, visible_alias = "cwd", value_name = "DIR")]
    workdir: Option<PathBuf>,
    /// Run the command as this user, after a login as root. This needs no key.
    #[arg(short, long, value_name = "USER", value_parser = user_name)]
    user: Option<String>,
    #[command(flatten)]
    access: Access,
}

/// A shell or a command in a guest.
pub(crate) struct Session {
    pub(super) to: Destination,
    pub(super) access: Access,
    /// The command, or `None` for a shell.
    pub(super) command: Option<GuestCommand>,
    /// The user's choice. Without one, only a shell on a terminal gets a terminal.
    pub(super) wants_terminal: Option<bool>,
    pub(super) has_no_input: bool,
    pub(super) forwards_agent: bool,
}

impl Session {
    /// Returns the session of `blixard run`.
    pub(crate) fn as_root(vm: VmName, command: Vec<OsString>, patience: Patience) -> Self {
        Self {
            to: Destination {
                user: ssh::USER.to_owned(),
                vm,
            },
            access: Access {
                identity: None,
                patience,
            },
            command: GuestCommand::of_words(&command),
            wants_terminal: None,
            has_no_input: false,
            forwards_agent: false,
        }
    }
}

impl From<SshArgs> for Session {
    fn from(arguments: SshArgs) -> Self {
        let SshArgs {
            to,
            command,
            streams,
            login,
            forward_agent,
            access,
        } = arguments;
        // clap does not tell whether `--` stands before the command.
        let is_literal = std::env::args_os()
            .rev()
            .nth(command.len())
            .is_some_and(|word| word == "--");
        let words = if is_literal || command.is_empty() {
            command
        } else {
            vec![command.join(" ".as_ref())]
        };
        Self {
            to: Destination {
                user: login.unwrap_or(to.user),
                vm: to.vm,
            },
            access,
            command: GuestCommand::of_words(&words),
            wants_terminal: streams.wants_terminal(),
            has_no_input: streams.no_stdin,
            forwards_agent: forward_agent,
        }
    }
}

impl From<ExecArgs> for Session {
    fn from(arguments: ExecArgs) -> Self {
        let ExecArgs {
            to,
            command,
            streams,
            interactive: _,
            env,
            workdir,
            user,
            access,
        } = arguments;
        let user = user.filter(|user| *user != to.user);
        let command = GuestCommand::of_words(&command)
            .map(|command| command.with(&env, workdir.as_deref(), user));
        let wants_terminal = streams.wants_terminal();
        let has_no_input = streams.no_stdin;
        Self {
            to,
            access,
            command,
            wants_terminal,
            has_no_input,
            forwards_agent: false,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_is_never_an_option_of_ssh() {
        let host = |text: &str| text.parse::<Destination>().map(|to| to.host()).ok();
        assert_eq!(host("web").unwrap(), "root@web.blixard");
        assert_eq!(host("ada@web.blixard").unwrap(), "ada@web.blixard");
        assert_eq!(
            [
                host("-oProxyCommand=x@web"),
                host("@web"),
                host("a b@web"),
                host("web;x")
            ],
            [const { None }; 4]
        );
    }
}
