//! `blixard vm`: create, run and watch virtual machines.

mod console;
mod create;
mod explain;
mod log_reader;
mod logs;
mod retry;
mod screen;
mod seed_file;
mod ssh_keys;
mod terminal;
mod text;
mod user_data;
mod wait;

use std::time::Duration;

use blixard_core::limits::STOP_TIMEOUT_MS_DEFAULT;
use blixard_core::{NodeId, VmId, VmName};
use blixard_api::{Client, ExplainView, StopVm, VmView};
use clap::{Args, Subcommand};

use super::confirmation::Confirmation;
use super::connect::NodeAddress;
use super::output::{self, Output};
use super::values;
use crate::failure::{Exit, exit_of};
use wait::{Goal, Limit, Wait};

/// Time to wait for a stopped vm in addition to the guest's own time limit. Killing a guest takes milliseconds; the
/// rest is for the report to arrive.
const STOP_MARGIN: Duration = Duration::from_secs(60);

/// Commands of `blixard vm`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Create a vm and start it. The scheduler chooses its node.
    #[command(after_help = "Examples:
  blixard vm create web --image debian --vcpus 2 --memory 1G --publish 8080:80/tcp
  blixard vm create db --image debian --disk 50G --require disk=ssd --anti-affinity db
  blixard vm create probe --image tiny --node 3 --restart never
  blixard vm create web --image debian --ssh-key ~/.ssh/id_ed25519.pub --user-data cloud.yaml
  blixard vm create web --image debian --config-file /etc/app.conf=doc:config/app.conf")]
    Create(Box<create::Create>),
    /// Start a vm that is stopped or has failed.
    #[command(after_help = "Examples:
  blixard vm start web
  blixard vm start web --no-wait")]
    Start {
        #[command(flatten)]
        vms: Names,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        output: Output,
    },
    /// Stop a vm: ask the guest to shut down, and kill it after a time limit.
    #[command(after_help = "Examples:
  blixard vm stop web
  blixard vm stop web --timeout 2m
  blixard vm stop web --wait 10s || echo 'not stopped yet, or its node is unreachable'
  blixard vm stop web --force")]
    Stop {
        #[command(flatten)]
        vms: Names,
        #[command(flatten)]
        stopping: Stopping,
        #[command(flatten)]
        output: Output,
    },
    /// Restart a vm: stop it, and start it again on its node.
    #[command(after_help = "Examples:
  blixard vm restart web
  blixard vm restart web --force")]
    Restart {
        #[command(flatten)]
        vm: Named,
        #[command(flatten)]
        stopping: Stopping,
        #[command(flatten)]
        output: Output,
    },
    /// Delete a vm with its disk and all its files, whether it runs or not.
    #[command(after_help = "Examples:
  blixard vm delete web
  blixard vm delete web db --yes")]
    Delete {
        #[command(flatten)]
        vms: Names,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        output: Output,
    },
    /// Show a vm: its settings, its node and its state.
    #[command(after_help = "Examples:
  blixard vm status web
  blixard vm status web -o json")]
    #[command(visible_alias = "show")]
    Status {
        #[command(flatten)]
        vm: Named,
        #[command(flatten)]
        output: Output,
    },
    /// Explain the placement of a vm: which nodes fit, and why the others do not.
    #[command(after_help = "Examples:
  blixard vm explain web
  blixard vm explain web -o name      only the nodes that fit")]
    Explain {
        #[command(flatten)]
        vm: Named,
        /// Show a line for every node. Default: many nodes are grouped by the reason that excludes them.
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        output: Output,
    },
    /// List the vms.
    #[command(after_help = "Examples:
  blixard vm list
  blixard vm list --stale -o json
  blixard vm list -o name | xargs -n 1 blixard vm stop")]
    #[command(visible_alias = "ps")]
    List {
        /// Show the last state that the answering node knows, without asking the leader. Works without a leader.
        #[arg(long)]
        stale: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Print the output of the guest's serial console.
    #[command(after_help = "Examples:
  blixard vm logs web
  blixard vm logs -f --tail 20 web")]
    Logs(logs::Logs),
    /// Connect to the guest's serial console. Ctrl-] leaves it; the guest continues to run.
    #[command(after_help = "Examples:
  blixard vm console web
  echo 'uname -a' | blixard vm console web      type this, print the answer, and exit")]
    Console {
        #[command(flatten)]
        vm: Named,
    },
}

/// Argument that names a vm.
#[derive(Debug, Args)]
pub(super) struct Named {
    /// The name of the vm.
    #[arg(value_name = "NAME")]
    name: VmName,
}

/// Arguments that name vms.
#[derive(Debug, Args)]
pub(super) struct Names {
    /// The names of one or more vms.
    #[arg(value_name = "NAME", required = true)]
    names: Vec<VmName>,
}

/// Arguments for waiting.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct Waiting {
    /// Return as soon as the request is accepted.
    #[arg(long)]
    no_wait: bool,
    /// Wait at most this long for the result. The request itself continues after that.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = values::duration, conflicts_with = "no_wait")]
    timeout: Duration,
}

impl Waiting {
    fn limit(self) -> Option<Limit> {
        (!self.no_wait).then_some(Limit { time: self.timeout, exit: Exit::WaitFailed })
    }
}

/// Arguments for stopping a vm.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct Stopping {
    /// Give the guest this time to shut down before it is killed. [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    timeout: Option<Duration>,
    /// Kill the guest at once, as a power cut would. Data that it has not written is lost.
    #[arg(long, conflicts_with = "timeout")]
    force: bool,
    /// Return as soon as the request is accepted.
    #[arg(long)]
    no_wait: bool,
    /// Wait at most this long for the result, then end with exit code 9. The request itself continues after that.
    /// [default: 1m longer than the guest may take]
    #[arg(long, value_name = "TIME", value_parser = values::duration, conflicts_with = "no_wait")]
    wait: Option<Duration>,
}

impl Stopping {
    fn request(self) -> StopVm {
        let ms = |timeout: Duration| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        StopVm { timeout_ms: if self.force { Some(0) } else { self.timeout.map(ms) } }
    }

    fn limit(self) -> Option<Limit> {
        if let Some(time) = self.wait {
            return Some(Limit { time, exit: Exit::WaitEnded });
        }
        let grace = if self.force { Duration::ZERO } else { Duration::from_millis(STOP_TIMEOUT_MS_DEFAULT) };
        let time = self.timeout.unwrap_or(grace).saturating_add(STOP_MARGIN);
        (!self.no_wait).then_some(Limit { time, exit: Exit::WaitFailed })
    }
}

/// Runs `blixard vm`.
pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Create(create) => {
            let request = create.request()?;
            node.ask(async |client| {
                let view = client.create_vm(&request).await?;
                outcome(client, view, create.waiting.limit(), create.output).await
            })
            .await
        }
        Verb::Start { vms, waiting, output } => {
            node.ask(async |client| {
                let start = async |name| Ok(client.start_vm(name).await?);
                change_all(&vms.names, start, async |view| outcome(client, view, waiting.limit(), output).await).await
            })
            .await
        }
        Verb::Stop { vms, stopping, output } => {
            node.ask(async |client| {
                let stop = async |name| Ok(client.stop_vm(name, &stopping.request()).await?);
                change_all(&vms.names, stop, async |view| outcome(client, view, stopping.limit(), output).await).await
            })
            .await
        }
        Verb::Restart { vm, stopping, output } => {
            node.ask(async |client| {
                let view = client.restart_vm(&vm.name, &stopping.request()).await?;
                outcome(client, view, stopping.limit(), output).await
            })
            .await
        }
        Verb::Delete { vms, confirmation, waiting, output } => {
            node.ask(async |client| delete(client, &vms.names, confirmation, waiting, output).await).await
        }
        Verb::Status { vm, output } => {
            node.ask(async |client| output.show(&client.vm(&vm.name).await?, text::status, name_of)).await
        }
        Verb::Explain { vm, all, output } => {
            let text = |view: &ExplainView| explain::text(view, all);
            node.ask(async |client| output.show(&client.explain_vm(&vm.name).await?, text, fitting)).await
        }
        Verb::List { stale, output } => {
            let names = |vms: &Vec<VmView>| vms.iter().map(|vm| vm.name.clone()).collect();
            node.ask(async |client| output.show(&client.vms(stale).await?, |vms| text::list(vms), names)).await
        }
        Verb::Logs(logs) => node.ask(async |client| logs::run(client, logs).await).await,
        Verb::Console { vm } => node.ask(async |client| console::run(client, &vm.name).await).await,
    }
}

fn name_of(view: &VmView) -> Vec<VmName> {
    vec![view.name.clone()]
}

/// Returns the nodes that fit the vm, including its own.
fn fitting(view: &ExplainView) -> Vec<NodeId> {
    view.verdicts.iter().filter(|verdict| verdict.fits).map(|verdict| verdict.node).collect()
}

/// Waits for the requested state, unless `limit` is `None`, and prints the result.
async fn outcome(client: &Client, view: VmView, limit: Option<Limit>, output: Output) -> anyhow::Result<()> {
    let Some(limit) = limit else {
        let text = |view: &VmView| {
            format!("vm {}: the request is accepted; `blixard vm status {}` shows the progress\n", view.name, view.name)
        };
        return output.show(&view, text, name_of);
    };
    let wait = Wait { name: view.name.clone(), id: view.id, goal: Goal::Settled(view.desired), limit };
    match wait.run(client).await? {
        Some(view) => output.show(&view, text::outcome, name_of),
        None => Ok(()),
    }
}

/// Sends a request for each vm, then waits for each result. A failure does not affect the other vms. Returns the last
/// error, and prints the earlier ones.
async fn change_all<'a, Vm, Accepted>(
    vms: &'a [Vm],
    request: impl AsyncFn(&'a Vm) -> anyhow::Result<Accepted>,
    wait: impl AsyncFn(Accepted) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut answers = Vec::new();
    for vm in vms {
        answers.push(request(vm).await);
    }
    let mut last = None;
    for answer in answers {
        let Err(error) = async { wait(answer?).await }.await else { continue };
        // An interruption or a closed output ends the whole command.
        match exit_of(&error) {
            Exit::Interrupted => return Err(error),
            Exit::Success => return Err(last.unwrap_or(error)),
            _ => last.replace(error).iter().for_each(|earlier| output::report(earlier, None)),
        }
    }
    last.map_or(Ok(()), Err)
}

/// Deletes vms. Deletes none if a name is unknown.
async fn delete(
    client: &Client,
    names: &[VmName],
    confirmation: Confirmation,
    waiting: Waiting,
    output: Output,
) -> anyhow::Result<()> {
    let mut vms = Vec::new();
    for name in names {
        vms.push(client.vm(name).await?);
    }
    let describe =
        |vm: &VmView| format!("{} ({}, {} old)", vm.name, output::mebibytes(vm.disk_mib), output::age(vm.created_at));
    let disks: Vec<String> = vms.iter().filter(|vm| vm.disk_mib > 0).map(describe).collect();
    if !disks.is_empty() {
        confirmation.ask(&format!("This erases the disk of {}. Delete?", disks.join(", "))).await?;
    }
    let request = async |vm: &VmView| Ok(client.delete_vm(&vm.name).await.map(|_| (vm.name.clone(), vm.id))?);
    change_all(&vms, request, async |(name, id)| deleted(client, &name, id, waiting, output).await).await
}

/// Waits until a vm is gone. Another vm may take its name at once, so the id distinguishes them.
async fn deleted(client: &Client, name: &VmName, id: VmId, waiting: Waiting, output: Output) -> anyhow::Result<()> {
    let Some(limit) = waiting.limit() else {
        let answer = serde_json::json!({ "deleting": name });
        return output.show(&answer, |_| format!("vm {name} is being deleted\n"), |_| vec![name]);
    };
    Wait { name: name.clone(), id, goal: Goal::Gone, limit }.run(client).await?;
    let answer = serde_json::json!({ "deleted": name });
    output.show(&answer, |_| format!("vm {name} is deleted\n"), |_| vec![name])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_flags_set_the_time_of_the_guest_and_the_time_limit() {
        let stopping = |timeout, force| Stopping { timeout, force, no_wait: false, wait: None };
        let failed_after = |time| Some(Limit { time, exit: Exit::WaitFailed });
        assert_eq!(stopping(None, true).request().timeout_ms, Some(0));
        assert_eq!(stopping(None, true).limit(), failed_after(STOP_MARGIN));
        assert_eq!(stopping(None, false).request().timeout_ms, None);
        assert_eq!(stopping(None, false).limit(), failed_after(STOP_MARGIN + Duration::from_secs(30)));
        let minutes = Some(Duration::from_secs(120));
        assert_eq!(stopping(minutes, false).request().timeout_ms, Some(120_000));
        assert_eq!(Stopping { no_wait: true, ..stopping(minutes, false) }.limit(), None);
        let short = Duration::from_secs(5);
        let limit = Stopping { wait: Some(short), ..stopping(minutes, false) }.limit();
        assert_eq!(limit, Some(Limit { time: short, exit: Exit::WaitEnded }));
    }
}
