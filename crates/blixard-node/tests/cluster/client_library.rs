//! The stable API of `blixard-client`, as a user's program calls it.

use std::sync::mpsc;
use std::time::Duration;

use blixard_api::{Client, ErrorCode, PutCordon, PutDefinition, VmView};
use blixard_client::{ClusterClient, ClusterFile, PlanOptions, Progress};
use blixard_core::{Mebibytes, NodeId, VmDefinition, VmName};

use crate::bench::{Bench, import, kernel};

/// Far longer than needed, because test machines are busy.
const TIMEOUT: Duration = Duration::from_secs(60);

fn name(text: &str) -> VmName {
    text.parse().unwrap()
}

async fn create(client: &Client, vm: &str) -> VmView {
    let mut definition = VmDefinition::new(name(vm), "tiny".parse().unwrap());
    definition.memory = Mebibytes(64);
    let request = PutDefinition::new(definition);
    let defined = client.put_definition(&name(vm), &request).await.unwrap();
    defined.vm.unwrap()
}

/// Returns a file with these entries in its list of VMs.
fn file(vms: &str) -> ClusterFile {
    ClusterFile::parse("shop.yaml", &format!("project: shop\nvms: [{vms}]")).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_waits_until_its_vm_runs_and_until_it_is_gone() {
    let bench = Bench::new();
    let (_, _node, client) = bench.one(&[]).await;
    import(&client, "tiny", kernel(1, 4096)).await;
    let (send, phases) = mpsc::channel();
    let cluster = ClusterClient::new(client.clone()).on_progress(move |progress| {
        if let Progress::Vm(vm) = progress {
            send.send(vm.phase.clone()).unwrap();
        }
    });

    // A program may wait in a task of its own.
    let accepted = create(&client, "web").await;
    let waiter = cluster.clone();
    let waiting = tokio::spawn(async move { waiter.wait_for_vm(&accepted, TIMEOUT).await });
    let running = waiting.await.unwrap().unwrap();
    assert_eq!(running.phase, "running");
    assert_eq!(phases.try_iter().last().as_deref(), Some("running"));

    let not_deleted = cluster.wait_for_deletion(&running, Duration::from_millis(50));
    assert_eq!(not_deleted.await.unwrap_err().code(), ErrorCode::TimedOut);
    client.delete_vm(&running.name).await.unwrap();
    cluster.wait_for_deletion(&running, TIMEOUT).await.unwrap();
    assert!(client.vms(false).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_plans_and_applies_a_file() {
    let bench = Bench::new();
    let (_, _node, client) = bench.one(&[]).await;
    import(&client, "tiny", kernel(1, 4096)).await;
    let cluster = ClusterClient::new(client.clone());
    let host = client.node_names().await.unwrap().remove(0).name.unwrap();
    let web = format!("{{name: web, image: tiny, memory: 64M, placement: {{host: {host}}}}}");
    let both = format!("{web}, {{name: db, image: tiny, memory: 64M}}");

    let plan = cluster
        .plan(file(&both), PlanOptions::default())
        .await
        .unwrap();
    assert_eq!(plan.changed_vms(), [name("web"), name("db")]);
    assert!(
        client.vms(false).await.unwrap().is_empty(),
        "a plan changes nothing"
    );
    plan.apply(TIMEOUT).await.unwrap();
    let vms = client.vms(false).await.unwrap();
    assert_eq!(
        Vec::from_iter(vms.iter().map(|vm| &vm.phase)),
        ["running"; 2]
    );
    let pinned = client.definition(&name("web")).await.unwrap().definition;
    assert_eq!(pinned.placement.node, Some(NodeId(1)));

    let without_pruning = cluster.plan(file(&web), PlanOptions::default()).await;
    assert!(without_pruning.unwrap().is_empty());
    let pruning = PlanOptions::default().prune(true);
    let plan = cluster.plan(file(&web), pruning).await.unwrap();
    assert_eq!(plan.erased_vms(), [name("db")]);
    plan.apply(TIMEOUT).await.unwrap();
    assert_eq!(client.vms(false).await.unwrap().len(), 1);

    let refused = cluster.plan(file("{name: db, image: other}"), PlanOptions::default());
    assert_eq!(refused.await.unwrap_err().code(), ErrorCode::ImageNotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_follows_an_operation_to_its_end() {
    let bench = Bench::new();
    let (_, _node, client) = bench.one(&[]).await;
    import(&client, "tiny", kernel(1, 4096)).await;
    let cluster = ClusterClient::new(client.clone());
    let vm = cluster
        .wait_for_vm(&create(&client, "web").await, TIMEOUT)
        .await
        .unwrap();

    // No other host can take the VM and its image, so the drain waits for a user.
    let mut request = PutCordon::default();
    request.drains = true;
    client.cordon(NodeId(1), &request).await.unwrap();
    let plan = client.drain_plan(NodeId(1), false).await.unwrap();
    let drain = plan.operation.unwrap();
    let blocked = cluster
        .wait_for_operation(drain, TIMEOUT)
        .await
        .unwrap_err();
    assert_eq!(blocked.code(), ErrorCode::Conflict, "{blocked}");

    client.delete_vm(&vm.name).await.unwrap();
    cluster.wait_for_deletion(&vm, TIMEOUT).await.unwrap();
    client.delete_image(&vm.image).await.unwrap();
    let ended = cluster.wait_for_operation(drain, TIMEOUT).await.unwrap();
    assert!(ended.ended_at.is_some());
}
