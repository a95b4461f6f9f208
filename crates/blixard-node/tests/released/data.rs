//! Opens the data directory that each release left when it was killed. `data/record.sh` has recorded them.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::Result;
use blixard_consensus::{Raft, RaftConfig, testing};
use blixard_core::{BlobHash, NodeId};
use blixard_node::Node;
use blixard_node::api::{Client, LogSearch};
use futures::TryStreamExt;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::start_node;

fn unpack(release: &str) -> Result<TempDir> {
    let dir = tempfile::tempdir()?;
    let archive = format!(
        "{}/tests/released/data/{release}.tar.gz",
        env!("CARGO_MANIFEST_DIR")
    );
    assert!(
        Command::new("tar")
            .args(["-xzf", &archive])
            .current_dir(&dir)
            .status()?
            .success()
    );
    Ok(dir)
}

/// Moves the end of the recorded share to the year 2286, in the node's file and in the release's listing. The share was
/// made for one day, and the result of a test must not depend on the date.
fn extend_share(dir: &Path) -> Result<()> {
    let end = listed(dir, "share --list")?[0]["shares"][0]["expires_at"].to_string();
    for path in ["node/shares.json", "listed/share --list"].map(|file| dir.join(file)) {
        std::fs::write(
            &path,
            std::fs::read_to_string(&path)?.replace(&end, "9999999999999"),
        )?;
    }
    Ok(())
}

/// Returns the output of a command of the release.
fn listed(dir: &Path, command: &str) -> Result<Value> {
    Ok(serde_json::from_slice(&std::fs::read(
        dir.join("listed").join(command),
    )?)?)
}

/// Returns true if the values are equal, except for fields that were added since the release.
fn has_all_of(today: &Value, released: &Value) -> bool {
    match (today, released) {
        (Value::Object(_), Value::Object(fields)) => fields
            .iter()
            .all(|(name, field)| has_all_of(&today[name], field)),
        (Value::Array(now), Value::Array(then)) => {
            now.len() == then.len()
                && now
                    .iter()
                    .zip(then)
                    .all(|(now, then)| has_all_of(now, then))
        }
        _ => today == released,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_and_log_give_the_digest_of_the_release() -> Result<()> {
    check_digest("0.1.0").await?;
    check_digest("0.2.0").await?;
    check_digest("0.3.0").await?;
    check_digest("0.4.0").await
}

async fn check_digest(release: &str) -> Result<()> {
    let dir = unpack(release)?;
    let files = dir.path().join("node/raft");
    let status = listed(dir.path(), "cluster status")?;
    blixard_consensus::prepare(&files, true)?;
    let config = RaftConfig::default();
    let raft = Raft::start(
        &files,
        NodeId(1),
        config,
        testing::transport().await,
        Arc::default(),
    )
    .await?;
    raft.barrier().await?;
    let snapshot = raft.view().snapshot;
    assert!(
        snapshot > 0 && Some(snapshot) < status["applied"].as_u64(),
        "the state must come from both files"
    );
    assert_eq!(
        json!(BlobHash(raft.read(|state| state.digest()))),
        status["state_digest"],
        "{release}"
    );
    raft.shutdown().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_has_everything_that_release_0_1_0_stored() -> Result<()> {
    let dir = unpack("0.1.0")?;
    let (node, client) = open_and_compare(&dir, 1).await?;
    client.close().await;
    node.shutdown().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_has_everything_that_release_0_2_0_stored() -> Result<()> {
    let dir = unpack("0.2.0")?;
    // Since release 0.3.0, each VM that boots from a disk has a screen. Its definition keeps what the user has chosen.
    let list = dir.path().join("listed/vm list");
    std::fs::write(
        &list,
        std::fs::read_to_string(&list)?.replace(r#""screen": false"#, r#""screen": true"#),
    )?;
    let (node, client) = open_and_compare(&dir, 2).await?;
    assert!(has_all_of(
        &json!(client.recipients().await?),
        &listed(dir.path(), "notify list")?
    ));

    let shop = client.definition(&"shop".parse()?).await?.definition;
    let desktop = client.definition(&"desktop".parse()?).await?.definition;
    assert_eq!((shop.screen, desktop.screen), (false, true));
    // The release listed neither the login nor the user data.
    assert_eq!(
        (shop.first_boot.login, desktop.first_boot.login),
        (true, false)
    );
    assert_eq!(
        shop.first_boot.user_data.as_deref(),
        Some("#cloud-config\n")
    );

    // Only the release has run the VM that it deleted.
    let lines = client
        .node_log(NodeId(1), &LogSearch::default())
        .await?
        .lines;
    assert!(
        lines.iter().any(|line| line
            .fields
            .get("name")
            .is_some_and(|name| name == "deleted")),
        "{lines:?}"
    );
    assert!(
        lines.iter().any(|line| line
            .guest
            .as_ref()
            .is_some_and(|vm| vm.as_str() == "deleted")),
        "{lines:?}"
    );

    client.close().await;
    node.shutdown().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_has_everything_that_release_0_3_0_stored() -> Result<()> {
    let dir = unpack("0.3.0")?;
    let (node, client) = open_and_compare(&dir, 3).await?;
    for (command, today) in [
        ("notify list", json!(client.recipients().await?)),
        ("net list", json!(client.lans().await?)),
        ("volume list", json!(client.volumes().await?)),
    ] {
        assert!(
            has_all_of(&today, &listed(dir.path(), command)?),
            "{command}: {today}"
        );
    }
    assert!(has_all_of(
        &json!(client.cordons().await?),
        &listed(dir.path(), "cluster status")?["cordons"]
    ));

    let db = json!(client.definition(&"db".parse()?).await?.definition);
    let card = json!({ "network": "private", "isolate": true, "allow": ["shop:5432/tcp"], "outbound": "none" });
    assert!(
        has_all_of(&db, &json!({ "protect": true, "network_cards": [card] })),
        "{db}"
    );
    let windows = json!(client.definition(&"windows".parse()?).await?.definition);
    let recorded = json!({
        "network_cards": [{ "network": "office", "model": "e1000e" }, { "network": "private", "model": "e1000e" }],
        "placement": { "require": { "os": "windows" } },
        "hardware": { "disk_bus": "sata", "tpm": true },
    });
    assert!(has_all_of(&windows, &recorded), "{windows}");

    client.close().await;
    node.shutdown().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_has_everything_that_release_0_4_0_stored() -> Result<()> {
    let dir = unpack("0.4.0")?;
    let (node, client) = open_and_compare(&dir, 4).await?;
    for (command, today) in [
        ("notify list", json!(client.recipients().await?)),
        ("net list", json!(client.lans().await?)),
        ("volume list", json!(client.volumes().await?)),
        ("project list", json!(client.projects().await?)),
        ("policy list", json!(client.policies().await?)),
        ("sso list", json!(client.sign_on().await?.rules)),
    ] {
        assert!(
            has_all_of(&today, &listed(dir.path(), command)?),
            "{command}: {today}"
        );
    }

    // The other fields of these views describe the machine that runs the test.
    let pools = json!(client.pools().await?);
    let recorded = json!([
        { "name": "default" },
        { "name": "fast", "node": 1, "path": "/var/tmp/blixard-recording/fast" },
    ]);
    assert!(has_all_of(&pools, &recorded), "{pools}");
    let devices = json!(client.devices().await?);
    let recorded = json!([{ "definition": { "name": "stick", "node": 1, "usb": "ffff:fffe" } }]);
    assert!(has_all_of(&devices, &recorded), "{devices}");
    let nodes = json!(client.cluster(false).await?.nodes);
    let recorded = json!([{ "name": "attic", "labels": { "zone": "home" } }]);
    assert!(has_all_of(&nodes, &recorded), "{nodes}");

    let web = json!(client.definition(&"web.lab".parse()?).await?.definition);
    let recorded = json!({
        "hardware": { "watchdog": true, "nested": true },
        "ignore_policies": ["snapshots"],
    });
    assert!(has_all_of(&web, &recorded), "{web}");

    client.close().await;
    node.shutdown().await;
    Ok(())
}

/// Starts a node in the directory of a release with this feature level. Waits until the level has risen, and compares
/// the content that all releases have.
async fn open_and_compare(dir: &TempDir, level: u8) -> Result<(Node, Client)> {
    extend_share(dir.path())?;
    let (node, mut client) = start_node(dir.path()).await?;
    if level >= 4 {
        // Since release 0.4.0, the listings of the command line have all projects.
        client = client.in_project(None);
    }
    let risen = async {
        while client.feature_level(false).await?.level <= level {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(crate::TIMEOUT, risen).await??;
    let config = "config".parse()?;
    for (command, today) in [
        ("vm list", json!(client.vms(false).await?)),
        ("image list", json!(client.images().await?)),
        ("cluster token list", json!(client.tokens().await?)),
        ("cluster clients", json!(client.clients().await?)),
        ("cluster log", json!(client.audit(100).await?)),
        (
            "doc ls config",
            json!(client.entries(&config, "", false).await?),
        ),
        (
            "doc share config --list",
            json!(client.document_shares(&config).await?),
        ),
        ("catalog list", json!(client.catalogs().await?)),
        ("share --list", json!(client.shares().await?)),
        ("transfer limit", json!(client.limits(None).await?)),
    ] {
        let released = listed(dir.path(), command)?;
        assert!(
            has_all_of(&today, &released),
            "{command}:\n{today}\nwas\n{released}"
        );
    }
    assert_eq!(
        client.value(&config, &"app.conf".parse()?).await?,
        "level = 3\n"
    );
    let disk: Vec<_> = client
        .export_image(&"disk".parse()?, "disk")
        .await?
        .try_collect()
        .await?;
    assert!(disk.concat() == std::fs::read(dir.path().join("disk.raw"))?);
    Ok((node, client))
}
