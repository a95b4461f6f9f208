//! `blixard vm`: create, run and watch virtual machines.

mod arguments;
mod backup_status;
mod cards;
mod cd;
mod config_files;
pub(crate) mod console;
mod container_flags;
mod container_volumes;
mod create;
mod equipment;
mod explain;
mod flush_cost;
mod forward;
mod hardware;
mod import;
mod log_reader;
mod logs;
mod migration;
pub(super) mod policy_flags;
mod properties;
mod recover;
mod released;
pub(super) mod run;
mod screen;
mod seed_file;
pub(crate) mod set;
pub(super) mod snapshot;
mod ssh_keys;
pub(crate) mod text;
mod trash_room;
mod user_data;
mod vnc;
pub(crate) mod wait;
mod workload;

use anyhow::Context;
use blixard_api::{Client, ExplainView, ReplicaView, VmBatch, VmStep, VmView};
use blixard_core::{GroupName, NodeId, VmId, VmName};

use crate::support::confirmation::Confirmation;
use crate::support::connect::NodeAddress;
use crate::support::listing;
use crate::support::output::{self, Output};
pub(super) use arguments::{Labels, Selection, Verb, Waiting};
use wait::{Goal, Limit, Wait};

use crate::ssh::{self, copy};

/// Runs `blixard vm`.
pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Create(create) => {
            let mut vms = create.vms()?;
            node.ask(async |client| {
                create.prepare(client, &mut vms).await?;
                let wait =
                    async |view| outcome(client, view, create.waiting.limit(), create.output).await;
                wait_for_all(create::send_all_with_volumes(client, &mut vms).await?, wait).await
            })
            .await
        }
        Verb::Import(arguments) => arguments.run(&node).await,
        Verb::Cd(verb) => node.ask(async |client| cd::run(client, verb).await).await,
        Verb::Ssh(arguments) => ssh::run(&node, arguments.into()).await,
        Verb::Exec(arguments) => ssh::run(&node, arguments.into()).await,
        Verb::Cp(arguments) => copy::run(&node, arguments).await,
        Verb::SshProxy {
            socket: Some(socket),
            ..
        } => ssh::proxy::pass_socket(&socket),
        Verb::SshProxy {
            to,
            socket: None,
            patience,
        } => {
            // The command that started ssh has already said if the state is stale.
            node.ask(async |client| {
                ssh::proxy::pipe(&client.accepting_stale(drop), &to.vm, patience.time).await
            })
            .await
        }
        Verb::SshLogin { to, folder } => ssh::login::for_plain_ssh(&node, &to.vm, folder).await,
        Verb::Forward { vm, ports } => {
            node.ask(async |client| forward::run(client, &vm.name, &ports).await)
                .await
        }
        Verb::Screen { vm, port } => {
            node.ask(async |client| vnc::run(client, &vm.name, port).await)
                .await
        }
        Verb::Set(set) => {
            let changes = set.changes()?;
            node.ask(async |client| set.run(client, &changes).await)
                .await
        }
        Verb::Rename { vm, new, output } => {
            node.ask(async |client| set::rename(client, &vm.name, new, output).await)
                .await
        }
        Verb::Snapshot(verb) => {
            node.ask(async |client| snapshot::run(client, verb).await)
                .await
        }
        Verb::Failover {
            vm,
            failover,
            waiting,
            output,
        } => {
            node.ask(async |client| {
                failover
                    .fail_over(client, &GroupName::Vm(vm.name.clone()))
                    .await?;
                outcome(client, client.vm(&vm.name).await?, waiting.limit(), output).await
            })
            .await
        }
        Verb::Recover(arguments) => node.ask(async |client| arguments.run(client).await).await,
        Verb::Migrate(arguments) => node.ask(async |client| arguments.run(client).await).await,
        Verb::Suspend {
            vms,
            waiting,
            output,
        } => {
            node.ask(async |client| {
                let suspend = async |name| {
                    let view = migration::suspend(client, &name, waiting).await?;
                    if waiting.limit().is_some() {
                        output.show(&view, text::outcome, name_of)
                    } else {
                        outcome(client, view, None, output).await
                    }
                };
                listing::for_each(vms.names(client).await?, suspend).await
            })
            .await
        }
        Verb::Resume {
            vms,
            waiting,
            output,
        } => {
            node.ask(async |client| {
                let resume = async |name| {
                    let view = migration::resume(client, &name).await?;
                    outcome(client, view, waiting.limit(), output).await
                };
                listing::for_each(vms.names(client).await?, resume).await
            })
            .await
        }
        Verb::Cancel { vm, output } => {
            node.ask(async |client| {
                client.cancel_jobs(&vm.name).await?;
                let text = |vm: &VmView| {
                    format!(
                        "VM {}: its snapshots and backups in progress are cancelled\n",
                        vm.name
                    )
                };
                output.show(&client.vm(&vm.name).await?, text, name_of)
            })
            .await
        }
        Verb::Clone(arguments) => {
            node.ask(async |client| snapshot::clone(client, arguments).await)
                .await
        }
        Verb::ExportDisk(arguments) => {
            node.ask(async |client| super::disk_export::run(client, arguments).await)
                .await
        }
        Verb::Start {
            vms,
            waiting,
            output,
        } => {
            node.ask(async |client| {
                let wait = async |view| outcome(client, view, waiting.limit(), output).await;
                wait_for_all(
                    change_all(client, &vms.names(client).await?, VmStep::start).await,
                    wait,
                )
                .await
            })
            .await
        }
        Verb::Stop {
            vms,
            stopping,
            confirmation,
            output,
        } => {
            node.ask(async |client| {
                let names = vms.names(client).await?;
                ask_about_memory(client, &names, confirmation).await?;
                let stop = |name| VmStep::stop(name, &stopping.request());
                let wait = async |view| {
                    let limit = stopping.limit_for(&view);
                    outcome(client, view, limit, output).await
                };
                wait_for_all(change_all(client, &names, stop).await, wait).await
            })
            .await
        }
        Verb::Restart {
            vms,
            stopping,
            confirmation,
            output,
        } => {
            node.ask(async |client| {
                let names = vms.names(client).await?;
                ask_about_memory(client, &names, confirmation).await?;
                // One after the other, so that a service on several VMs stays up. For that, a failure ends the series.
                for (position, name) in names.iter().enumerate() {
                    let restart = async {
                        let view = client.restart_vm(name, &stopping.request()).await?;
                        let limit = stopping.limit_for(&view);
                        outcome(client, view, limit, output).await
                    };
                    let rest = &names[position + 1..];
                    if let Err(error) = restart.await {
                        if !rest.is_empty() {
                            output::note(&format!("not restarted: {}", output::list(rest)));
                        }
                        return Err(error);
                    }
                }
                Ok(())
            })
            .await
        }
        Verb::Delete {
            vms,
            purge,
            confirmation,
            waiting,
            output,
        } => {
            node.ask(async |client| {
                delete(
                    client,
                    &vms.names(client).await?,
                    purge,
                    confirmation,
                    waiting,
                    output,
                )
                .await
            })
            .await
        }
        Verb::Show { vm, output } => {
            node.ask(async |client| status(client, &vm.name, output).await)
                .await
        }
        Verb::Explain { vm, all, output } => {
            let text = |view: &ExplainView| explain::text(view, all);
            node.ask(async |client| output.show(&client.explain_vm(&vm.name).await?, text, fitting))
                .await
        }
        Verb::List {
            stale,
            labels,
            output,
        } => {
            let read = async |client: &Client| {
                // The usage is optional, so that the list also works with nodes that are unreachable or older.
                let usage = async {
                    if stale || !output.is_table() {
                        None
                    } else {
                        client.usage().await.ok()
                    }
                };
                let (vms, usage) =
                    tokio::join!(client.vms_with_labels(stale, &labels.filters), usage);
                Ok((vms?, usage.unwrap_or_default()))
            };
            let (vms, usage) = node.read(read).await?;
            output.show(
                &listing::sorted(vms, |vm| vm.name.as_str()),
                |vms| text::table(vms, &text::by_vm(usage)).render(),
                |vms| vms.iter().map(|vm| vm.name.clone()).collect(),
            )
        }
        Verb::Logs(logs) => node.ask(async |client| logs::run(client, logs).await).await,
        Verb::Console { vm } => {
            node.ask(async |client| console::run(client, &vm.name).await)
                .await
        }
    }
}

/// Prints a VM. The table also has the properties that only its definition shows.
async fn status(client: &Client, name: &VmName, output: Output) -> anyhow::Result<()> {
    let (vm, read) = tokio::join!(client.vm(name), client.definition(name));
    let vm = vm?;
    let read = match read {
        Err(error) if error.needs_upgrade() => None,
        read => Some(read?).filter(|read| read.id == vm.id),
    };
    let has_replicas = !vm.options.replicas.is_empty();
    let replica_status = if has_replicas {
        client.replicas(&GroupName::Vm(name.clone())).await?
    } else {
        Vec::new()
    };
    let text = |status: &Status| {
        text::status(
            &status.vm,
            read.as_ref().map(|view| &view.definition),
            &status.replica_status,
        )
    };
    output.show(&Status { vm, replica_status }, text, |status| {
        name_of(&status.vm)
    })
}

/// A VM, and what the nodes know of its replicas now.
#[derive(serde::Serialize)]
struct Status {
    #[serde(flatten)]
    vm: VmView,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    replica_status: Vec<ReplicaView>,
}

fn name_of(view: &VmView) -> Vec<VmName> {
    vec![view.name.clone()]
}

/// Returns the nodes that fit the vm, including its own.
fn fitting(view: &ExplainView) -> Vec<NodeId> {
    view.verdicts
        .iter()
        .filter(|verdict| verdict.fits)
        .map(|verdict| verdict.node)
        .collect()
}

/// Waits for the requested state, unless `limit` is `None`, and prints the result.
async fn outcome(
    client: &Client,
    view: VmView,
    limit: Option<Limit>,
    output: Output,
) -> anyhow::Result<()> {
    let Some(limit) = limit else {
        let text = |view: &VmView| {
            format!(
                "VM {}: the request is accepted; `blixard vm show {}` shows the progress\n",
                view.name, view.name
            )
        };
        return output.show(&view, text, name_of);
    };
    let wait = Wait {
        name: view.name.clone(),
        id: view.id,
        goal: Goal::Settled(view.desired),
        limit,
    };
    match wait.run(client).await? {
        Some(view) => output.show(&view, text::outcome, name_of),
        None => Ok(()),
    }
}

/// Starts or stops VMs. A failure does not affect the others.
async fn change_all(
    client: &Client,
    names: &[VmName],
    step: impl Fn(VmName) -> VmStep,
) -> Vec<anyhow::Result<VmView>> {
    let batch = VmBatch::new(names.iter().cloned().map(step).collect());
    let results = client.change_vms(&batch).await.into_iter();
    let views = results.map(|result| result?.vm.context("the node's response has no VM"));
    name_the_rest(views.collect(), names)
}

/// Adds to the last error the names of the VMs that have no result.
///
/// A batch stops at a request that fails as a whole. `results` is then shorter than `names`, and ends with the error of
/// that request.
fn name_the_rest<Accepted>(
    mut results: Vec<anyhow::Result<Accepted>>,
    names: &[VmName],
) -> Vec<anyhow::Result<Accepted>> {
    if results.len() < names.len()
        && let Some(last) = results.pop()
    {
        let rest = output::list(&names[results.len()..]);
        results.push(last.with_context(|| format!("no result for the VMs {rest}")));
    }
    results
}

/// Waits for the result of each request that was accepted. Returns the last error, and prints the earlier ones.
async fn wait_for_all<Accepted>(
    answers: Vec<anyhow::Result<Accepted>>,
    wait: impl AsyncFn(Accepted) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    listing::for_each(answers, async |answer| wait(answer?).await).await
}

/// Asks before a command discards the memory of suspended guests.
async fn ask_about_memory(
    client: &Client,
    names: &[VmName],
    confirmation: Confirmation,
) -> anyhow::Result<()> {
    if !confirmation.will_ask() {
        return Ok(());
    }
    let mut vms = client.vms(true).await?;
    vms.retain(|vm| vm.options.is_suspended && names.contains(&vm.name));
    if vms.is_empty() {
        return Ok(());
    }
    let names = output::list(vms.iter().map(|vm| &vm.name));
    confirmation
        .ask(&format!(
            "This discards the saved memory of the suspended VM {names}. Continue?"
        ))
        .await
}

/// Deletes VMs. If a name is unknown, no VM is deleted.
async fn delete(
    client: &Client,
    names: &[VmName],
    purge: bool,
    confirmation: Confirmation,
    waiting: Waiting,
    output: Output,
) -> anyhow::Result<()> {
    let mut vms = Vec::new();
    for name in names {
        vms.push(client.vm(name).await?);
    }
    let describe = |vm: &VmView| {
        let snapshots = if vm.options.snapshots > 0 {
            ", with its snapshots"
        } else {
            ""
        };
        format!(
            "{} ({}, {} old{snapshots})",
            vm.name,
            output::mebibytes(vm.disk_mib),
            output::age(vm.created_at)
        )
    };
    let disks: Vec<String> = vms
        .iter()
        .filter(|vm| vm.disk_mib > 0)
        .map(describe)
        .collect();
    if !disks.is_empty() {
        if !purge {
            trash_room::warn(client, &vms).await;
        }
        let disks = disks.join(", ");
        let question = if purge {
            format!("This erases the disk of {disks}. Delete?")
        } else {
            format!(
                "This deletes the disk of {disks}. The trash keeps it for a limited time. Delete?"
            )
        };
        confirmation.ask(&question).await?;
    }
    let mut results = Vec::new();
    if purge {
        for vm in &vms {
            results.push(
                client
                    .purge(&GroupName::Vm(vm.name.clone()))
                    .await
                    .map(drop),
            );
        }
    } else {
        let step = |vm: &VmView| VmStep::delete(vm.name.clone());
        let batch = VmBatch::new(vms.iter().map(step).collect());
        let deleted = client.change_vms(&batch).await;
        results.extend(deleted.into_iter().map(|result| result.map(drop)));
    }
    let answers = results.into_iter().zip(&vms);
    let answers = answers.map(|(result, vm)| Ok(result.map(|()| vm)?));
    let wait = async |vm: &VmView| deleted(client, &vm.name, vm.id, waiting, output).await;
    wait_for_all(name_the_rest(answers.collect(), names), wait).await
}

/// Waits until a vm is gone. Another vm may take its name at once, so the id distinguishes them.
async fn deleted(
    client: &Client,
    name: &VmName,
    id: VmId,
    waiting: Waiting,
    output: Output,
) -> anyhow::Result<()> {
    let Some(limit) = waiting.limit() else {
        let answer = serde_json::json!({ "deleting": name });
        return output.show(
            &answer,
            |_| format!("VM {name} is being deleted\n"),
            |_| vec![name],
        );
    };
    Wait {
        name: name.clone(),
        id,
        goal: Goal::Gone,
        limit,
    }
    .run(client)
    .await?;
    let answer = serde_json::json!({ "deleted": name });
    output.show(
        &answer,
        |_| format!("VM {name} is deleted\n"),
        |_| vec![name],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_of_a_whole_request_names_the_vms_without_a_result() {
        let names = ["a", "b", "c"].map(|name| name.parse().expect("a good name"));
        let last_error = |count: usize| {
            let mut results = Vec::from_iter((1..count).map(|_| Ok(())));
            results.push(Err(anyhow::anyhow!("no leader")));
            let last = name_the_rest(results, &names).pop();
            last.and_then(Result::err).map(|error| format!("{error:#}"))
        };
        assert_eq!(
            last_error(2).as_deref(),
            Some("no result for the VMs b, c: no leader")
        );
        assert_eq!(last_error(3).as_deref(), Some("no leader"));
    }
}
