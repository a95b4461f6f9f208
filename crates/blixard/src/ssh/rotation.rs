//! `blixard cluster rotate-logins`: replaces the login secret, and gives each running guest its new authority over ssh.
//!
//! An authority is the public key of an ssh certificate authority in root's `authorized_keys`. The command logs in to
//! each guest twice. The first login adds the new authority. The second login already uses that authority, and removes
//! the earlier ones.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use blixard_api::{Client, ReportLogin, UnfinishedLoginView, ssh};
use blixard_core::VmName;
use clap::Args;
use futures::StreamExt;
use serde::Serialize;
use tokio::io::AsyncReadExt;

use super::command::quoted;
use super::{Access, Destination, Patience, Ssh, reach};
use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::output::{self, Output, Table};
use crate::support::values;

const SCRIPT: &str = include_str!("rotation.sh");
/// Guests that are changed at once.
const GUESTS_MAX: usize = 8;
/// Time limit of one login with its script, which waits for the guest's disks.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(120);
/// Longest error output of a guest that is shown.
const ERROR_BYTES_MAX: u64 = 1024;

/// Arguments of `blixard cluster rotate-logins`.
#[derive(Debug, Args)]
pub(crate) struct Rotate {
    /// Keep the current secret, and change only the guests that the last rotation did not reach.
    #[arg(long)]
    finish: bool,
    /// Wait at most this long for the ssh server of each guest.
    #[arg(long = "wait", alias = "timeout", value_name = "TIME", default_value = "1m", value_parser = values::duration)]
    timeout: Duration,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Rotated {
    generation: u64,
    vms: Vec<GuestResult>,
}

#[derive(Serialize)]
struct GuestResult {
    name: VmName,
    /// Reason why the guest may still trust an earlier secret.
    error: Option<String>,
}

/// Runs the command. Fails if a guest may still trust an earlier secret.
pub(crate) async fn run(
    client: &Client,
    node: &NodeAddress,
    arguments: Rotate,
) -> anyhow::Result<()> {
    let view = if arguments.finish {
        client.login_rotation().await?
    } else {
        client.rotate_logins().await?
    };
    let access = Access {
        identity: None,
        patience: Patience {
            time: arguments.timeout,
        },
    };
    let rotation = Rotation {
        client,
        node,
        access,
        generation: view.generation,
    };
    let results = futures::stream::iter(&view.unfinished).map(async |guest| {
        let error = rotation
            .change(guest)
            .await
            .err()
            .map(|error| format!("{error:#}"));
        GuestResult {
            name: guest.name.clone(),
            error,
        }
    });
    let mut vms: Vec<GuestResult> = results.buffer_unordered(GUESTS_MAX).collect().await;
    vms.sort_by(|a, b| a.name.cmp(&b.name));

    let is_complete = vms.iter().all(|vm| vm.error.is_none());
    let changed = |all: &Rotated| {
        all.vms
            .iter()
            .filter(|vm| vm.error.is_none())
            .map(|vm| vm.name.clone())
            .collect()
    };
    arguments.output.show(
        &Rotated {
            generation: view.generation,
            vms,
        },
        text,
        changed,
    )?;
    if !is_complete {
        let next_step = "start them, and run `blixard cluster rotate-logins --finish`. For a guest without cloud-init, \
                         `blixard vm set NAME --no-login` ends these attempts";
        bail!(
            Failure::new(
                Exit::Failure,
                "some guests may still trust an earlier secret"
            )
            .next_step(next_step)
        );
    }
    Ok(())
}

fn text(rotated: &Rotated) -> String {
    let mut table = Table::new(&["VM", "RESULT"]);
    for vm in &rotated.vms {
        table.row([
            &vm.name,
            &vm.error
                .as_ref()
                .map_or_else(|| "changed".to_owned(), |error| output::clean(error)),
        ]);
    }
    let guests = if rotated.vms.is_empty() {
        "no guest has an earlier one\n".to_owned()
    } else {
        table.render()
    };
    format!(
        "the login secret is number {}\n{guests}",
        rotated.generation
    )
}

struct Rotation<'a> {
    client: &'a Client,
    node: &'a NodeAddress,
    access: Access,
    generation: u64,
}

impl Rotation<'_> {
    async fn change(&self, guest: &UnfinishedLoginView) -> anyhow::Result<()> {
        let report = |is_exclusive| ReportLogin::new(guest.id, self.generation, is_exclusive);
        if guest.trusted != guest.current {
            self.run_script(guest, &["add", &guest.trusted, &guest.current])
                .await?;
            self.client.report_login(&report(false)).await?;
        }

        let first = guest.first.as_deref().unwrap_or_default();
        self.run_script(
            guest,
            &["prune", &guest.current, ssh::AUTHORITY_COMMENT, first],
        )
        .await?;
        Ok(self.client.report_login(&report(true)).await?)
    }

    async fn run_script(
        &self,
        guest: &UnfinishedLoginView,
        arguments: &[&str],
    ) -> anyhow::Result<()> {
        let to = Destination {
            user: ssh::USER.to_owned(),
            vm: guest.name.clone(),
        };
        let words: Vec<String> = ["sh", "-c", SCRIPT, "sh"]
            .iter()
            .chain(arguments)
            .map(|word| quoted(word))
            .collect();
        let (identity, greeted) = reach(self.client, self.node, &to, &self.access).await?;
        let mut ssh = Ssh::start(greeted, &to, identity, |ssh| {
            ssh.args([
                "-T",
                "-n",
                "-o",
                "BatchMode yes",
                "--",
                &to.host(),
                &words.join(" "),
            ]);
            ssh.stdout(Stdio::null()).stderr(Stdio::piped());
        })?;

        let mut errors = ssh
            .process
            .stderr
            .take()
            .expect("it is piped")
            .take(ERROR_BYTES_MAX);
        let ending = async {
            let mut text = Vec::new();
            errors
                .read_to_end(&mut text)
                .await
                .context("read the output of ssh")?;
            let code = ssh.wait().await?;
            ensure!(
                code == 0,
                "changing the keys ended with {code}: {}",
                String::from_utf8_lossy(&text).trim()
            );
            Ok(())
        };
        tokio::time::timeout(SCRIPT_TIMEOUT, ending)
            .await
            .context("the guest has not changed its keys in time")?
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Runs the script on a file with this content. Returns the new content, or the error output.
    fn run_on(content: &str, arguments: &[&str]) -> Result<String, String> {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("keys");
        let link = folder.path().join("link");
        std::fs::write(&file, content).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        // A flush of all disks of a busy host takes long.
        let script = SCRIPT
            .replace("/root/.ssh/authorized_keys", link.to_str().unwrap())
            .replace("\nsync", "\n:");
        let ended = std::process::Command::new("sh")
            .args(["-c", &script, "sh"])
            .args(arguments)
            .output()
            .unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if ended.status.success() {
            Ok(text(std::fs::read(file).unwrap()))
        } else {
            Err(text(ended.stderr))
        }
    }

    #[test]
    fn a_new_authority_is_added_once_with_the_options_of_the_old_one() {
        let before = "ssh-ed25519 OWN a\\b \ncert-authority,from=\"x\" e A+/=";
        let after =
            format!("{before} blixard-login-0\ncert-authority,from=\"x\" e B blixard-login-1\n");
        let add = ["add", "e A+/=", "e B blixard-login-1"];
        assert_eq!(run_on(before, &add).as_ref(), Ok(&after));
        assert_eq!(run_on(&after, &add), Ok(after));
        assert!(
            run_on("ssh-ed25519 OWN\n", &add)
                .unwrap_err()
                .contains("lacks the line of Blixard")
        );
    }

    #[test]
    fn only_earlier_authorities_of_blixard_are_removed() {
        let kept = "cert-authority e OWN\ne KEY blixard-login-1\ncert-authority e C blixard-login-10\n\n\
                    cert-authority e D blixard-login-11\n";
        let before = format!("cert-authority e A\ncert-authority e B blixard-login-9\n{kept}");
        let prune = |first| {
            run_on(
                &before,
                &[
                    "prune",
                    "e C blixard-login-10",
                    ssh::AUTHORITY_COMMENT,
                    first,
                ],
            )
            .unwrap()
        };
        assert_eq!(prune("e A"), kept);
        assert_eq!(prune(""), format!("cert-authority e A\n{kept}"));
    }

    #[test]
    fn the_authority_of_another_cluster_is_removed_whatever_its_number() {
        let current = "e NEW blixard-login-1";
        for foreign in ["e OLD", "e OLD blixard-login-1", "e OLD blixard-login-7"] {
            let both = run_on(
                &format!("cert-authority {foreign}\n"),
                &["add", foreign, current],
            )
            .unwrap();
            let pruned = run_on(
                &both,
                &["prune", current, ssh::AUTHORITY_COMMENT, "e FIRST"],
            );
            assert_eq!(
                pruned,
                Ok(format!("cert-authority {current}\n")),
                "{foreign}"
            );
        }
    }
}
