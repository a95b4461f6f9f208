//! Starts and restarts the services of a Compose project in the order of their dependencies.

use anyhow::{Context, bail};
use blixard_api::{StopVm, VmView};
use blixard_core::{Power, VmName};

use super::frontend::Frontend;
use crate::cluster::{ClusterClient, Progress};
use crate::compose::Dependency;
use crate::error::{Failure, FailureKind};
use crate::wait::{Goal, Readiness, TimeLimit, VmWait};

/// Waits until the dependencies of the service `name` are ready. Each gets the whole time limit.
pub(super) async fn await_dependencies(
    cluster: &ClusterClient,
    name: &VmName,
    dependencies: &[Dependency],
    limit: TimeLimit,
    frontend: &impl Frontend,
) -> anyhow::Result<()> {
    for dependency in dependencies {
        let other = dependency.vm.in_project(&name.project_name());
        let waited = await_one(cluster, &other, dependency.readiness, limit, frontend).await;
        let Err(error) = waited else {
            continue;
        };
        let failure = error.downcast_ref::<Failure>();
        let is_interrupted =
            failure.is_some_and(|failure| failure.kind == FailureKind::Interrupted);
        if dependency.is_required || is_interrupted {
            return Err(error).with_context(|| format!("wait for its dependency {other}"));
        }
        let note = format!("warning: VM {name} starts without its optional dependency: {error:#}");
        cluster.report(Progress::Note(&note));
    }
    Ok(())
}

async fn await_one(
    cluster: &ClusterClient,
    name: &VmName,
    readiness: Readiness,
    limit: TimeLimit,
    frontend: &impl Frontend,
) -> anyhow::Result<()> {
    let vm = cluster
        .patiently(async |client| client.vm(name).await)
        .await?;
    if vm.desired.power == Power::Off {
        let failure = Failure::new(FailureKind::Conflict, "a user has stopped it");
        bail!(failure.next_step(format!("run `blixard vm start {name}`")));
    }
    let wait = VmWait::within(&vm, Goal::Ready(vm.desired, readiness), limit);
    frontend.wait_for_vm(cluster, &wait).await
}

/// Restarts a service that is on, even if its workload has ended or failed. Returns the wait for its start.
pub(super) async fn restart(
    cluster: &ClusterClient,
    vm: &VmView,
    limit: TimeLimit,
) -> anyhow::Result<VmWait> {
    let stop = StopVm::default();
    let restarting = cluster
        .patiently(async |client| client.restart_vm(&vm.name, &stop).await)
        .await
        .with_context(|| format!("its new settings need `blixard vm restart {}`", vm.name))?;
    let goal = Goal::Ready(restarting.desired, Readiness::Started);
    Ok(VmWait::within(&restarting, goal, limit))
}
