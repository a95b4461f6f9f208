//! Requests about vms.

pub(crate) mod console;
pub(crate) mod guest;
pub(crate) mod log;

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use blixard_core::{
    Answer, Change, DefineVm, DiskId, FirstBoot, MigrationChange, NodeVerdict, Placement, Verdict,
    Vm, VmChange, VmId, VmName, VmPhase,
};
use blixard_runtime::tasks;
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::api::faults::VmFault;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext};
use crate::api::messages::response::{CHUNKS_WAITING_MAX, EncodedJson, Json, streamed};
use crate::api::services::outage::Source;
use crate::api::services::view::vm_views;
use crate::api::services::vm_lookup::{Labels, Page, VmFreshness, find, look_up};
use crate::api::state::Server;
use blixard_api::{CreateVm, ExplainView, Fault, StopVm, VerdictView, VmView};

/// Interval at which a watched vm is checked while its image is being fetched. The replicated state does not have the
/// progress.
const PROGRESS_EVERY: Duration = Duration::from_millis(250);
/// Interval at which a watched vm is checked otherwise. Its node may stop responding without a change of the replicated
/// state.
const WATCH_EVERY: Duration = Duration::from_secs(2);

pub(crate) async fn list(
    State(server): State<Server>,
    access: Access,
    Query(freshness): Query<VmFreshness>,
    Query(labels): Query<Labels>,
    Query(page): Query<Page>,
) -> Result<(Source, EncodedJson), Fault> {
    let source = freshness.wait(&server).await?;
    let seen = server.group_status().await;
    Ok((
        source,
        server
            .long_response(move |state, _| {
                Ok(vm_views(state, &seen, &page.of(state, &labels, &access)))
            })
            .await?,
    ))
}

#[derive(Debug, schemars::JsonSchema, serde::Deserialize)]
pub(crate) struct Since {
    /// The `version` of an earlier response. Without one that the node knows, the response has all VMs.
    since: Option<String>,
}

pub(crate) async fn changes(
    State(server): State<Server>,
    access: Access,
    Query(query): Query<Since>,
) -> Result<EncodedJson, Fault> {
    let seen = server.group_status().await;
    let mut versions = server.inner.vm_versions.clone().lock_owned().await;
    let all = server
        .inner
        .raft
        .read_slowly(move |state, _| vm_views(state, &seen, &Vec::from_iter(state.vms.values())));
    let all = all.await.map_err(anyhow::Error::from)?;
    let encode = move || {
        anyhow::Ok(EncodedJson::of(&versions.changes(
            all,
            query.since.as_deref(),
            |project| access.lists(project),
        )?))
    };
    Ok(blixard_runtime::tasks::blocking(encode)
        .await
        .map_err(anyhow::Error::from)??)
}

pub(crate) async fn show(
    State(server): State<Server>,
    Path(name): Path<VmName>,
    Query(freshness): Query<VmFreshness>,
) -> Result<(Source, Json<VmView>), Fault> {
    let source = freshness.wait(&server).await?;
    let view = server.vm_view(look_up(&server, &name, source)?.id).await;
    Ok((source, Json(view.ok_or(VmFault::Deleted)?)))
}

/// Creates a VM from the request of release 0.1.0. Its first-boot data is not checked, as in that release.
pub(crate) async fn create(
    State(server): State<Server>,
    access: Access,
    Body(context, mut request): Body<CreateVm>,
) -> Result<Json<VmView>, Fault> {
    request.name = access.vm(&request.name)?;
    server.read_barrier(Freshness::default()).await?;
    if let Some(answer) = server.earlier_answer(context) {
        return changed(&server, answer?);
    }

    let start = request.start;
    let mut command = server
        .define_command(context, None, request.into(), &FirstBoot::default())
        .await?;
    command.start = start;
    // A `Rejection` is ignored here: the state machine repeats it, and records it in the audit trail.
    let _ = server.check_definition(&command)?;
    let change = server.inner.raft.read(|state| state.change_for(command))?;
    changed(&server, server.change(context, change).await?)
}

/// Proposes a change to the vm with this name.
async fn change(
    server: &Server,
    context: RequestContext,
    name: &VmName,
    change: impl FnOnce(VmId) -> Change,
) -> Result<Answer, Fault> {
    server.read_barrier(Freshness::default()).await?;
    if let Some(answer) = server.earlier_answer(context) {
        return answer;
    }
    let id = server
        .inner
        .raft
        .read(|state| state.vm_named(name).map(|vm| vm.id))
        .ok_or_else(|| VmFault::VmNotFound(name.clone()))?;
    server.change(context, change(id)).await
}

/// Returns the vm after a change, as it was written.
pub(super) fn changed(server: &Server, written: Answer) -> Result<Json<VmView>, Fault> {
    let Answer::Vm { id, .. } = written else {
        return Err(Fault::wrong_answer());
    };
    Ok(Json(server.written_vm(id).ok_or(VmFault::Deleted)?))
}

pub(crate) async fn start(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<VmName>,
) -> Result<Json<VmView>, Fault> {
    changed(
        &server,
        change(&server, context, &name, Change::StartVm).await?,
    )
}

pub(crate) async fn stop(
    State(server): State<Server>,
    Path(name): Path<VmName>,
    Body(context, request): Body<StopVm>,
) -> Result<Json<VmView>, Fault> {
    let raft = &server.inner.raft;
    let answer = change(&server, context, &name, |id| Change::StopVm {
        id,
        timeout_ms: raft.read(|state| state.stop_timeout_ms(id, request.timeout_ms)),
    });
    changed(&server, answer.await?)
}

pub(crate) async fn restart(
    State(server): State<Server>,
    Path(name): Path<VmName>,
    Body(context, request): Body<StopVm>,
) -> Result<Json<VmView>, Fault> {
    let raft = &server.inner.raft;
    let answer = change(&server, context, &name, |id| Change::RestartVm {
        id,
        timeout_ms: raft.read(|state| state.stop_timeout_ms(id, request.timeout_ms)),
    });
    changed(&server, answer.await?)
}

pub(crate) async fn suspend(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<VmName>,
) -> Result<Json<VmView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    if let Some(answer) = server.earlier_answer(context) {
        return changed(&server, answer?);
    }

    let vm = find(&server, &name).await?.1;
    // Refuses if the VM's node does not answer: a lost host cannot save the guest, and a VM that is marked as suspended
    // does not fail over.
    if vm.should_run()
        && let Some(Placement { node, .. }) = vm.placement
        && !server.answers_for(node, DiskId::of_vm(vm.id)).await
    {
        return Err(VmFault::SuspendingNodeIsSilent { node, vm: name }.into());
    }
    let suspend = Change::Move(MigrationChange::Suspend(vm.id));
    changed(&server, server.change(context, suspend).await?)
}

/// Changes a VM by the request of release 0.2.0.
pub(crate) async fn alter(
    State(server): State<Server>,
    Path(name): Path<VmName>,
    Body(context, mut request): Body<VmChange>,
) -> Result<Json<VmView>, Fault> {
    request.name = request.name.map(|new| new.in_project(&name.project_name()));
    server.read_barrier(Freshness::default()).await?;
    if let Some(answer) = server.earlier_answer(context) {
        return changed(&server, answer?);
    }

    let found = server.inner.raft.read(|state| {
        state
            .vm_named(&name)
            .map(|vm| (vm.id, state.definition(vm).into_owned()))
    });
    let (id, mut definition) = found.ok_or_else(|| VmFault::VmNotFound(name.clone()))?;
    // A `Rejection` is ignored here: the state machine repeats it, and records it in the audit trail.
    if request.edit(&mut definition).is_ok() {
        let _ = server.check_definition(&DefineVm::change(id, definition))?;
    }
    let change = Change::ChangeVm {
        id,
        change: request,
    };
    changed(&server, server.change(context, change).await?)
}

pub(crate) async fn delete(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<VmName>,
) -> Result<Json<()>, Fault> {
    change(&server, context, &name, Change::DeleteVm).await?;
    Ok(Json(()))
}

pub(crate) async fn explain(
    State(server): State<Server>,
    Path(name): Path<VmName>,
) -> Result<Json<ExplainView>, Fault> {
    let (_, vm) = find(&server, &name).await?;
    let seen = server.group_status().await;
    if !seen.by_leader {
        return Err(VmFault::NoExplanationWithoutLeader.into());
    }
    let verdicts = server
        .inner
        .raft
        .read(|state| state.explain(&vm, &seen.reachable));
    let verdicts = verdicts.into_iter().map(verdict_view).collect();
    let obstacle = server
        .inner
        .raft
        .read(|state| state.availability.protections.get(&vm.id)?.obstacle.clone());
    Ok(Json(ExplainView {
        vm: vm.name,
        node: vm.placement.map(|placement| placement.node),
        verdicts,
        obstacle,
    }))
}

fn verdict_view(NodeVerdict { node, verdict }: NodeVerdict) -> VerdictView {
    let refusal = match &verdict {
        Verdict::Refused(reason) => Some(reason),
        Verdict::Placed | Verdict::Chosen(_) | Verdict::Fits { .. } => None,
    };
    VerdictView {
        node,
        fits: verdict.fits(),
        rank: verdict.rank(),
        sort: refusal.map(|reason| reason.kind()),
        text: verdict.to_string(),
        lacks_hardware: refusal.is_some_and(|reason| reason.lacks_hardware()),
        is_lasting: refusal.is_some_and(|reason| reason.is_lasting()),
    }
}

/// Streams one JSON line for the vm, and another after each change, until the vm is deleted or the reader disconnects.
pub(crate) async fn watch(
    State(server): State<Server>,
    Path(name): Path<VmName>,
) -> Result<(Source, Response), Fault> {
    let (source, Vm { id, .. }) = find(&server, &name).await?;
    let (send, lines) = mpsc::channel::<std::io::Result<Bytes>>(CHUNKS_WAITING_MAX);
    tasks::spawn(async move {
        let mut applied = server.inner.raft.watch();
        let mut last = None;
        loop {
            applied.notice();
            let Some(view) = server.vm_view(id).await else {
                return;
            };
            let interval = if view.phase == VmPhase::Preparing.word() {
                PROGRESS_EVERY
            } else {
                WATCH_EVERY
            };
            if last.as_ref() != Some(&view) {
                let Ok(mut line) = serde_json::to_vec(&view) else {
                    return;
                };
                line.push(b'\n');
                if send.send(Ok(line.into())).await.is_err() {
                    return;
                }
                last = Some(view);
            }
            tokio::select! {
                () = applied.changed() => {}
                () = tokio::time::sleep(interval) => {}
                () = send.closed() => return,
            }
        }
    });
    Ok((source, streamed(lines, "application/x-ndjson")))
}
