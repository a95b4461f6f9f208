//! `blixard vm ssh`, `exec` and `cp`, and `blixard ssh-config`: run OpenSSH's programs through a tunnel.
//!
//! A login as root uses a key that follows from the user's client key, and a certificate from the cluster. Other users
//! log in with their own ssh keys. Host keys are not checked, because the tunnel already leads to exactly one guest.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, bail};
use blixard_api::user::UserState;
use blixard_api::{Client, LogIn, ssh};
use blixard_core::{VmName, VmPhase};
use blixard_node::transport::write_private;
use clap::Args;

use super::super::connect::NodeAddress;
use super::super::{output, values};
use crate::failure::{Exit, Failure};

/// Ending of the host names that the configuration of ssh covers.
const DOMAIN: &str = ".blixard";
/// Time for a guest to boot, when plain ssh connects.
const BOOT_TIME: Duration = Duration::from_secs(300);

/// A vm, and the user to log in as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::cli) struct Destination {
    pub(super) user: String,
    pub(super) vm: VmName,
}

impl FromStr for Destination {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let (user, vm) = text.rsplit_once('@').unwrap_or((ssh::USER, text));
        if user.is_empty() || user.starts_with('-') || !user.chars().all(|c| c.is_alphanumeric() || "._-".contains(c)) {
            return Err(format!("{user:?} is not the name of a user"));
        }
        let vm = vm.strip_suffix(DOMAIN).unwrap_or(vm).parse().map_err(|error| format!("{error}"))?;
        Ok(Self { user: user.to_owned(), vm })
    }
}

impl Destination {
    fn host(&self) -> String {
        format!("{}@{}{DOMAIN}", self.user, self.vm)
    }
}

/// Time limit for a guest that still boots.
#[derive(Debug, Clone, Copy, Args)]
pub(in crate::cli) struct Patience {
    /// Wait at most this long for the guest's ssh server.
    #[arg(long = "timeout", value_name = "TIME", default_value = "5m", value_parser = values::duration)]
    pub(super) time: Duration,
}

/// Runs a shell in the guest, or a command with exactly these arguments. Returns only on failure.
pub(super) async fn shell(
    node: &NodeAddress,
    to: &Destination,
    command: &[String],
    wants_terminal: bool,
    patience: Patience,
) -> anyhow::Result<()> {
    let mut arguments: Vec<OsString> = wants_terminal.then(|| "-tt".into()).into_iter().collect();
    arguments.extend(["--".into(), to.host().into()]);
    arguments.extend(command.iter().map(|word| OsString::from(quoted(word))));
    replace_process(node, "ssh", std::slice::from_ref(to), arguments, patience).await
}

/// Copies files and folders from or to a guest. Returns only on failure.
pub(super) async fn copy(node: &NodeAddress, paths: &[OsString], patience: Patience) -> anyhow::Result<()> {
    let (mut guests, mut arguments) = (Vec::new(), vec![OsString::from("-r"), "--".into()]);
    for path in paths {
        let bytes = path.as_encoded_bytes();
        // As in scp, a colon before the first slash ends the name of a guest.
        let colon = bytes.iter().position(|byte| b":/".contains(byte)).filter(|at| *at > 0 && bytes[*at] == b':');
        let Some(colon) = colon else {
            arguments.push(path.clone());
            continue;
        };
        let guest: Destination = String::from_utf8_lossy(&bytes[..colon]).parse().map_err(|error| {
            Failure::usage(format!("{}: {error}", path.display()))
                .next_step("write a local path with a colon as ./PATH")
        })?;
        arguments.push(std::os::unix::ffi::OsStringExt::from_vec([guest.host().as_bytes(), &bytes[colon..]].concat()));
        guests.push(guest);
    }
    if guests.is_empty() {
        bail!(Failure::usage("no path is in a vm").next_step("write a path in a vm as NAME:PATH, as in web:/var/www"));
    }
    replace_process(node, "scp", &guests, arguments, patience).await
}

/// Replaces this process with ssh or scp, so that its exit code, signals and terminal are those of the command.
async fn replace_process(
    node: &NodeAddress,
    program: &str,
    guests: &[Destination],
    arguments: Vec<OsString>,
    patience: Patience,
) -> anyhow::Result<()> {
    let folder = folder(node)?;
    let prepare = async |client: &Client, guest: &Destination| {
        let phase = client.vm(&guest.vm).await?.phase;
        if phase != VmPhase::Running.word() {
            let failure = Failure::new(Exit::Conflict, format!("vm {} is {phase}", guest.vm));
            bail!(failure.next_step(format!("`blixard vm start {}` starts it", guest.vm)));
        }
        if guest.user == ssh::USER { log_in(client, &folder, &guest.vm).await } else { Ok(()) }
    };
    node.ask(async |client| futures::future::try_join_all(guests.iter().map(|guest| prepare(client, guest))).await)
        .await?;
    let mut options = options(node, patience.time)?;
    if guests.iter().any(|guest| guest.user == ssh::USER) {
        options.extend(root_options(&folder)?);
    }
    let mut command = std::process::Command::new(program);
    command.args(options.iter().flat_map(|option| ["-o", option])).args(arguments);
    let error = command.exec();
    bail!(Failure::new(Exit::Failure, format!("start {program}: {error}")).next_step("install the OpenSSH client"))
}

/// Returns the folder for the key and the certificates. Vms of several clusters may have one name, so each choice of
/// nodes has its own.
fn folder(node: &NodeAddress) -> anyhow::Result<PathBuf> {
    let choice = blake3::hash(node.flags().join(" ").as_bytes()).to_hex();
    Ok(std::path::absolute(UserState::locate()?.dir())?.join("ssh").join(&choice[..16]))
}

async fn log_in(client: &Client, folder: &Path, vm: &VmName) -> anyhow::Result<()> {
    let key = ssh::Key::of_client(&UserState::locate()?.client_key()?.to_bytes());
    let login = client.log_in(vm, &LogIn { key: key.public_key().to_string() }).await?;
    let (path, content) = (folder.join("key"), key.private_file());
    if std::fs::read_to_string(&path).ok().as_ref() != Some(&content) {
        write_private(&path, content.as_bytes())?;
    }
    write_private(&folder.join(format!("{vm}{DOMAIN}-cert.pub")), login.certificate.as_bytes())
}

/// Fetches the certificate for a host name of plain ssh.
pub(super) async fn log_in_for_ssh(node: &NodeAddress, to: &Destination) -> anyhow::Result<()> {
    let folder = folder(node)?;
    node.ask(async |client| log_in(client, &folder, &to.vm).await).await
}

/// Returns this program with the flags that select the nodes, as a command in the configuration of ssh.
fn own_command(node: &NodeAddress) -> anyhow::Result<String> {
    let program = std::env::current_exe().context("find this program")?.to_string_lossy().into_owned();
    let words: Vec<String> = std::iter::once(program).chain(node.flags()).map(|word| quoted(&word)).collect();
    Ok(words.join(" ").replace('%', "%%"))
}

fn options(node: &NodeAddress, boot_time: Duration) -> anyhow::Result<Vec<String>> {
    let proxy = format!("ProxyCommand {} vm ssh-proxy --timeout {}s %h", own_command(node)?, boot_time.as_secs());
    let others = ["StrictHostKeyChecking no", "UserKnownHostsFile /dev/null", "LogLevel ERROR", "ControlPath none"];
    Ok(std::iter::once(proxy).chain(others.map(str::to_owned)).collect())
}

fn root_options(folder: &Path) -> anyhow::Result<Vec<String>> {
    let folder = folder.to_str().filter(|folder| !folder.contains(['"', '\n', '\\']));
    let folder =
        folder.context("ssh cannot use a state folder with this name; set BLIXARD_STATE_DIR")?.replace('%', "%%");
    Ok(vec![
        format!("IdentityFile \"{folder}/key\""),
        format!("CertificateFile \"{folder}/%h-cert.pub\""),
        // A server gives up after six keys, which an agent may have.
        "IdentitiesOnly yes".to_owned(),
    ])
}

/// Prints the configuration with which plain ssh reaches all guests.
pub(in crate::cli) fn print_config(node: &NodeAddress) -> anyhow::Result<()> {
    let indented = |options: Vec<String>| options.iter().map(|option| format!("    {option}\n")).collect::<String>();
    let (all, root) = (indented(options(node, BOOT_TIME)?), indented(root_options(&folder(node)?)?));
    let (user, own) = (ssh::USER, own_command(node)?);
    let text = format!(
        "\n# Guests of Blixard, as in `ssh web{DOMAIN}`.\nHost *{DOMAIN}\n    User {user}\n{all}\
         Match host *{DOMAIN} user {user} exec \"{own} vm ssh-login %h\"\n{root}Match all\n"
    );
    output::print(text.as_bytes())
}

/// Quotes a word for a shell, unless it is plain.
fn quoted(word: &str) -> String {
    let is_plain = !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "_-./:,+@".contains(c));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_quoted_words_unchanged() {
        let words = ["plain", "", "two words", "it's", "$(reboot)", "a\nb", "*", "~", "A=1", "\\", "\"grüße\""];
        let script = format!("printf '[%s]' {}", words.map(quoted).join(" "));
        let printed = std::process::Command::new("sh").args(["-c", &script]).output().unwrap().stdout;
        assert_eq!(String::from_utf8(printed).unwrap(), words.map(|word| format!("[{word}]")).concat());
    }

    #[test]
    fn a_destination_is_never_an_option_of_ssh() {
        let host = |text: &str| text.parse::<Destination>().map(|to| to.host()).ok();
        assert_eq!(host("web").unwrap(), "root@web.blixard");
        assert_eq!(host("ada@web.blixard").unwrap(), "ada@web.blixard");
        assert_eq!([host("-oProxyCommand=x@web"), host("@web"), host("a b@web"), host("web;x")], [const { None }; 4]);
    }
}
