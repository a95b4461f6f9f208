//! The way to log in to a host, as users of ssh and scp write it.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;
use serde::{Deserialize, Serialize};

const DESTINATION_BYTES_MAX: usize = 512;

/// Flags of ssh. They apply to all hosts of a command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SshFlags {
    /// Connect to this ssh port, unless a host is given with its own port, as in root@rack:2222.
    #[arg(short, long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Log in with the private key in this file.
    #[arg(short, long, value_name = "FILE", value_parser = absolute_path)]
    identity: Option<PathBuf>,
    /// Connect through this host, as with `ssh -J`.
    #[arg(short = 'J', long, value_name = "[USER@]HOST", value_parser = jump_hosts)]
    jump: Option<String>,
}

/// A later command may run in another folder.
fn absolute_path(text: &str) -> std::io::Result<PathBuf> {
    std::path::absolute(text)
}

fn jump_hosts(text: &str) -> Result<String, &'static str> {
    text.split(',').try_for_each(check_is_plain)?;
    Ok(text.to_owned())
}

/// A host, such as `ada@attic`, `root@rack:2222` or `ssh://root@[fd77::11]:2222`, with the flags for its login.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Destination {
    /// The text of the user.
    text: String,
    /// User and host, without brackets and port.
    host: String,
    own_port: Option<u16>,
    flags: SshFlags,
}

fn check_is_plain(text: &str) -> Result<(), &'static str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "@.:_-+%/[]".contains(c);
    // ssh would take a leading hyphen for an option.
    let has_option = text
        .split(['@', '[', '/'])
        .any(|part| part.starts_with('-'));
    if text.is_empty()
        || text.len() > DESTINATION_BYTES_MAX
        || has_option
        || !text.chars().all(is_plain)
    {
        return Err(EXPECTED);
    }
    Ok(())
}

const EXPECTED: &str = "name a host as for ssh, as in ada@attic, root@rack:2222 or root@[fd77::11]";

/// Splits the port off a host. An IPv6 address has a port only after brackets.
fn split_port(address: &str) -> Option<(&str, Option<&str>)> {
    if let Some(rest) = address.strip_prefix('[') {
        return match rest.split_once(']')? {
            (host, "") => Some((host, None)),
            (host, rest) => Some((host, Some(rest.strip_prefix(':')?))),
        };
    }
    Some(match address.split_once(':') {
        Some((host, port)) if !port.contains(':') => (host, Some(port)),
        _ => (address, None),
    })
}

impl FromStr for Destination {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        check_is_plain(text)?;
        let plain = text
            .strip_prefix("ssh://")
            .unwrap_or(text)
            .trim_end_matches('/');
        let (user, address) = plain.split_at(plain.rfind('@').map_or(0, |at| at + 1));
        let (host, port) = split_port(address)
            .filter(|(host, _)| !host.is_empty())
            .ok_or(EXPECTED)?;
        let own_port = match port.map(str::parse) {
            None => None,
            Some(Ok(port @ 1..)) => Some(port),
            Some(_) => return Err(EXPECTED),
        };
        Ok(Self {
            text: text.to_owned(),
            host: format!("{user}{host}"),
            own_port,
            flags: SshFlags::default(),
        })
    }
}

impl Destination {
    pub(crate) fn with(&self, flags: &SshFlags) -> Self {
        Self {
            flags: flags.clone(),
            ..self.clone()
        }
    }

    pub(super) fn flags(&self) -> &SshFlags {
        &self.flags
    }

    /// Returns the argument of ssh that names the user and the host.
    pub(super) fn host(&self) -> &str {
        &self.host
    }

    /// Returns the options of ssh that come before the host.
    pub(super) fn options(&self) -> Vec<OsString> {
        let SshFlags {
            port,
            identity,
            jump,
        } = &self.flags;
        let mut options = Vec::new();
        if let Some(port) = self.own_port.or(*port) {
            options.extend(["-p".into(), port.to_string().into()]);
        }
        if let Some(file) = identity {
            options.extend(["-i".into(), file.into()]);
        }
        if let Some(hosts) = jump {
            options.extend(["-J".into(), hosts.into()]);
        }
        options
    }

    /// Returns the command with which a user tries the login.
    pub(super) fn command_line(&self) -> String {
        let mut line = "ssh".to_owned();
        for option in self.options() {
            line += &format!(" {}", option.display());
        }
        format!("{line} {}", self.host)
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Serialize for Destination {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_named_as_for_ssh_or_scp() {
        for (text, expected) in [
            ("attic", "ssh attic"),
            ("root@rack:2222", "ssh -p 2222 root@rack"),
            ("ssh://root@rack:2222/", "ssh -p 2222 root@rack"),
            ("root@[fd77::11]", "ssh root@fd77::11"),
            ("root@fd77::11", "ssh root@fd77::11"),
            ("ssh://[fe80::1%eth0]:22", "ssh -p 22 fe80::1%eth0"),
            ("ada@example.org@rack", "ssh ada@example.org@rack"),
        ] {
            assert_eq!(
                text.parse::<Destination>().unwrap().command_line(),
                expected
            );
        }
        for text in [
            "rack:",
            "rack:0",
            "rack:/srv",
            "root@",
            "[fd77::11",
            "[-F]",
            "ssh://-F",
        ] {
            assert!(text.parse::<Destination>().is_err(), "{text}");
        }
    }
}
