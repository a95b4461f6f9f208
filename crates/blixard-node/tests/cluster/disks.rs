//! Disks of VMs on the fake driver: a lost one is not replaced, and files without a record are kept.

use blixard_core::VmId;
use blixard_node::api::{Client, StopVm};

use crate::bench::{Bench, import, kernel, until, until_phase, vm};

async fn wait_for_findings(client: &Client, expected: &[&str]) {
    until("the findings about disks", async || {
        let findings = client.doctor(None).await.unwrap().findings;
        let texts: Vec<_> = findings
            .iter()
            .filter(|finding| finding.about == "disks")
            .map(|finding| &finding.says)
            .collect();
        texts.len() == expected.len()
            && texts
                .iter()
                .zip(expected)
                .all(|(text, part)| text.contains(part))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_folder_is_not_replaced_and_an_unknown_one_is_kept() {
    let bench = Bench::new();
    let (config, node, client) = bench.one(&[]).await;
    until("feature level 3", async || {
        client.feature_level(false).await.unwrap().level >= 3
    })
    .await;
    import(&client, "tiny", kernel(1, 4096)).await;
    let mut request = vm("web", "tiny");
    request.disk_mib = Some(16);
    client.create_vm(&request).await.unwrap();
    let web = until_phase(&client, "web", "running").await;
    client
        .stop_vm(&web.name, &StopVm { timeout_ms: None })
        .await
        .unwrap();
    until_phase(&client, "web", "stopped").await;
    wait_for_findings(&client, &[]).await;

    // Under another id, the folder is one that the cluster has no record of.
    let other_id = VmId([7; 16]).to_string();
    let [own, other] =
        [&web.id.to_string(), &other_id].map(|id| config.data_dir.join("vms").join(id));
    std::fs::rename(&own, &other).unwrap();
    client.start_vm(&web.name).await.unwrap();
    let failed = until_phase(&client, "web", "failed").await;
    assert!(
        failed
            .reason
            .as_ref()
            .is_some_and(|reason| reason.contains("is missing")),
        "{failed:?}"
    );
    wait_for_findings(&client, &["disk of VM web is missing", &other_id]).await;

    // The advice in the error works.
    node.shutdown().await;
    std::fs::remove_dir_all(&own).unwrap();
    let mut entries = std::fs::read_dir(config.data_dir.join("vms/trash")).unwrap();
    let entry = entries.next().unwrap().unwrap().path();
    std::fs::rename(entry.join(&other_id), &own).unwrap();
    let node = bench.start(&config).await;
    let client = bench.client(&node).await;
    client.start_vm(&web.name).await.unwrap();
    until_phase(&client, "web", "running").await;
    wait_for_findings(&client, &[]).await;
    node.shutdown().await;
}
