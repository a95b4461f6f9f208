//! Chooses the keys of a login.
//!
//! Root logs in with a key that is derived from the user's client key, and a certificate from the cluster. Other users
//! log in with their own ssh keys.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_api::user::UserState;
use blixard_api::{Client, LogIn, ssh};
use blixard_core::{VmName, VmPhase};
use blixard_transport::write_private;

use super::arguments::{Access, DOMAIN, Destination};
use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;

/// Part of the state folder that has a folder of logins for each choice of nodes.
const FOLDERS: &str = "ssh";

/// Settings of ssh that name a user's keys.
const KEY_SETTINGS: [&str; 3] = ["identityfile", "certificatefile", "identityagent"];

/// Checks that the VM runs, and returns the options of ssh for the login.
pub(super) async fn prepare(
    client: &Client,
    node: &NodeAddress,
    to: &Destination,
    access: &Access,
) -> anyhow::Result<Vec<String>> {
    let vm = &to.vm;
    let phase = client.vm(vm).await?.phase;
    if phase != VmPhase::Running.word() {
        let failure = Failure::new(Exit::Conflict, format!("VM {vm} is {phase}"));
        bail!(failure.next_step(format!("`blixard vm start {vm}` starts it")));
    }

    if let Some(key) = &access.identity {
        std::fs::File::open(key)
            .map_err(|error| Failure::usage(format!("--identity {}: {error}", key.display())))?;
        let key = in_option(key)
            .ok_or_else(|| Failure::usage("ssh cannot use a key file with this name"))?;
        return Ok(vec![
            format!("IdentityFile \"{key}\""),
            "IdentitiesOnly yes".to_owned(),
        ]);
    }
    if to.user != ssh::USER {
        return Ok(own_keys(to).await);
    }
    let folder = folder(node)?;
    fetch_certificate(client, &folder, vm).await?;
    // Allows only one password prompt. Few guests let root log in with a password, but many ask for it after they have
    // refused the certificate.
    Ok([
        root_options(&folder)?,
        vec!["NumberOfPasswordPrompts 1".to_owned()],
    ]
    .concat())
}

/// Returns options for the keys that the user's configuration names, and for the default ones. Nothing else of that
/// configuration counts.
async fn own_keys(to: &Destination) -> Vec<String> {
    let (configured, default) = tokio::join!(super::settings(to, true), super::settings(to, false));
    let mut options = Vec::new();
    for (name, value) in configured
        .lines()
        .chain(default.lines())
        .filter_map(|line| line.split_once(' '))
    {
        let option = format!("{name} \"{value}\"");
        if KEY_SETTINGS.contains(&name)
            && value != "none"
            && !value.contains('"')
            && !options.contains(&option)
        {
            options.push(option);
        }
    }
    options
}

/// Returns the folder for the key and the certificates. VMs of several clusters may have one name, so each choice of
/// nodes has its own. Printed configurations contain this path.
pub(super) fn folder(node: &NodeAddress) -> anyhow::Result<PathBuf> {
    let mut words = node.flags();
    // Jobs with different keys may run at once as one user, and would overwrite each other's files.
    if let Some(ticket) = crate::support::connect::key_ticket()? {
        words.push(ticket.key().id().to_string());
    }
    let choice = blake3::hash(words.join(" ").as_bytes()).to_hex();
    let user = UserState::locate().map_err(|_| {
        Failure::usage("ssh reads its key from a file, and no folder is known for that")
            .next_step("set BLIXARD_STATE_DIR or HOME to a folder that you may write")
    })?;
    Ok(std::path::absolute(user.dir())?
        .join(FOLDERS)
        .join(&choice[..16]))
}

async fn fetch_certificate(client: &Client, folder: &Path, vm: &VmName) -> anyhow::Result<()> {
    let key = ssh::Key::of_client(&crate::support::connect::client_key()?.to_bytes());
    let login = client
        .log_in(
            vm,
            &LogIn {
                key: key.public_key().to_string(),
            },
        )
        .await?;
    let path = folder.join("key");
    let content = key.private_file();
    if std::fs::read_to_string(&path).ok().as_ref() != Some(&content) {
        write_private(&path, content.as_bytes())?;
    }
    write_private(
        &folder.join(format!("{vm}{DOMAIN}-cert.pub")),
        login.certificate.as_bytes(),
    )
}

/// Fetches the certificate for plain ssh. Configurations of release 0.2.0 name no folder.
pub(crate) async fn for_plain_ssh(
    node: &NodeAddress,
    vm: &VmName,
    named: Option<PathBuf>,
) -> anyhow::Result<()> {
    let folder = named.map_or_else(|| folder(node), Ok)?;
    // Files in the folder will be overwritten, so it must look like a folder that this program has chosen.
    if !folder.parent().is_some_and(|all| all.ends_with(FOLDERS)) {
        let text = format!("{} is no folder of logins", folder.display());
        let next_step = "write the configuration again with `blixard ssh-config`";
        return Err(Failure::usage(text).next_step(next_step).into());
    }
    node.ask(async |client| fetch_certificate(client, &folder, vm).await)
        .await
}

/// Returns the options with which ssh uses the certificates in a folder.
pub(super) fn root_options(folder: &Path) -> anyhow::Result<Vec<String>> {
    let folder = in_option(folder)
        .context("ssh cannot use a state folder with this name; set BLIXARD_STATE_DIR")?;
    Ok(vec![
        format!("IdentityFile \"{folder}/key\""),
        format!("CertificateFile \"{folder}/%h-cert.pub\""),
        // A server gives up after six keys, and an ssh-agent may offer that many before this key.
        "IdentitiesOnly yes".to_owned(),
    ])
}

/// Returns a path as it stands between the quotes of an option, if ssh can read it there.
fn in_option(path: &Path) -> Option<String> {
    let text = path
        .to_str()
        .filter(|text| !text.contains(['"', '\n', '\\']) && !text.contains("${"))?;
    Some(text.replace('%', "%%"))
}
