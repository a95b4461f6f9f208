//! Many VMs in one request.

use blixard_core::{Mebibytes, Power, VmDefinition, VmName};
use blixard_node::api::{Client, ClientError, FaultKind, PutDefinition, StopVm, VmBatch, VmStep};

use crate::bench::{Bench, import, kernel, until};

fn name(text: &str) -> VmName {
    text.parse().unwrap()
}

fn create(vm: &str) -> VmStep {
    let mut definition = VmDefinition::new(name(vm), "tiny".parse().unwrap());
    definition.memory = Mebibytes(64);
    let mut request = PutDefinition::new(definition);
    request.only_new = true;
    VmStep::Put(Box::new(request))
}

fn delete(vm: &str) -> VmStep {
    VmStep::delete(name(vm))
}

/// Sends a batch, and returns for each result the kind of its fault.
async fn faults(
    client: &Client,
    steps: Vec<VmStep>,
    stop_at_failure: bool,
) -> Vec<Option<FaultKind>> {
    let mut batch = VmBatch::new(steps);
    batch.stop_at_failure = stop_at_failure;
    let kind = |result| match result {
        Ok(_) => None,
        Err(ClientError::Fault(fault)) => Some(fault.kind),
        Err(error) => panic!("{error}"),
    };
    client
        .change_vms(&batch)
        .await
        .into_iter()
        .map(kind)
        .collect()
}

async fn names(client: &Client) -> Vec<String> {
    let vms = client.vms(false).await.unwrap();
    let kept = vms.iter().filter(|vm| !vm.desired.deleting);
    kept.map(|vm| vm.name.to_string()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn many_vms_run_after_few_log_entries() {
    const COUNT: usize = 300;
    let bench = Bench::new();
    let settings = [
        ("capacity.vcpus", "1000"),
        ("capacity.memory_mib", "100000"),
    ];
    let (_, nodes, client) = bench.cluster(3, &settings, 3).await;
    import(&client, "tiny", kernel(1, 4096)).await;
    let applied = async || client.cluster(false).await.unwrap().applied;
    let before = applied().await;

    let follower = bench.client(&nodes[2]).await;
    let steps = (0..COUNT).map(|number| create(&format!("web-{number}")));
    assert_eq!(
        faults(&follower, steps.collect(), false).await,
        [None; COUNT]
    );
    until("all VMs to run", async || {
        let vms = client.vms(false).await.unwrap();
        vms.iter().filter(|vm| vm.phase == "running").count() == COUNT
    })
    .await;
    let entries = applied().await - before;
    assert!(entries < COUNT as u64, "{entries} entries");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_step_affects_the_later_ones_only_if_the_batch_says_so() {
    use FaultKind::{Conflict, NotFound};
    let bench = Bench::new();
    let (_, _node, client) = bench.one(&[]).await;
    import(&client, "tiny", kernel(1, 4096)).await;
    let steps = vec![create("a"), create("b"), create("c")];
    assert_eq!(faults(&client, steps, false).await, [None; 3]);

    // The first failure is found in the log, and the second before it.
    let steps = vec![create("d"), create("a"), delete("b")];
    assert_eq!(faults(&client, steps, true).await, [None, Some(Conflict)]);
    let steps = vec![create("e"), delete("absent"), delete("b")];
    assert_eq!(faults(&client, steps, true).await, [None, Some(NotFound)]);
    assert_eq!(names(&client).await, ["a", "b", "c", "d", "e"]);

    let request = StopVm {
        timeout_ms: Some(7),
    };
    let stop = VmStep::stop(name("c"), &request);
    let steps = vec![create("a"), delete("absent"), delete("b"), stop];
    let expected = [Some(Conflict), Some(NotFound), None, None];
    assert_eq!(faults(&client, steps, false).await, expected);
    assert_eq!(names(&client).await, ["a", "c", "d", "e"]);
    let desired = client.vm(&name("c")).await.unwrap().desired;
    assert_eq!((desired.power, desired.stop_timeout_ms), (Power::Off, 7));

    // A value outside of the API's document refuses the whole request.
    let request = StopVm {
        timeout_ms: Some(86_400_001),
    };
    let steps = vec![delete("a"), VmStep::stop(name("d"), &request)];
    let first = faults(&client, steps, false).await[0];
    assert_eq!(first, Some(FaultKind::BadRequest));
    assert_eq!(names(&client).await, ["a", "c", "d", "e"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_step_that_an_earlier_step_makes_possible_gets_all_checks() {
    let bench = Bench::new();
    let (_, _nodes, client) = bench.cluster(1, &[], 1).await;
    import(&client, "tiny", kernel(1, 4096)).await;
    let lan = serde_json::from_value(serde_json::json!({ "bridge": "br0" })).unwrap();
    client.put_lan(&"lan".parse().unwrap(), &lan).await.unwrap();
    let put = |vm: &str, ip: &str, memory: &str| {
        let definition = serde_json::json!({
            "name": vm,
            "image": "tiny",
            "memory": memory,
            "network_cards": [{}, { "network": "lan", "ip": ip }],
        });
        let request = PutDefinition::new(serde_json::from_value(definition).unwrap());
        VmStep::Put(Box::new(request))
    };
    let first = vec![put("a", "192.0.2.1/24", "64M")];
    assert_eq!(faults(&client, first, false).await, [None]);

    // The second VM takes the address that the first one gives up. No guest can boot with its memory.
    let steps = vec![
        put("a", "192.0.2.2/24", "64M"),
        put("b", "192.0.2.1/24", "1M"),
    ];
    let expected = [None, Some(FaultKind::BadRequest)];
    assert_eq!(faults(&client, steps, false).await, expected);
    assert_eq!(names(&client).await, ["a"]);

    let steps = vec![
        put("a", "192.0.2.3/24", "64M"),
        put("b", "192.0.2.2/24", "64M"),
    ];
    assert_eq!(faults(&client, steps, true).await, [None, None]);
}
