//! Opens a data directory that release 0.1.0 left when it was killed. `data/record.sh` has recorded it.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::Result;
use blixard_consensus::{Raft, RaftConfig, testing};
use blixard_core::{BlobHash, NodeId};
use futures::TryStreamExt;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::start_node;

fn unpack() -> Result<TempDir> {
    let dir = tempfile::tempdir()?;
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/data/0.1.0.tar.gz");
    assert!(Command::new("tar").args(["-xzf", archive]).current_dir(&dir).status()?.success());
    Ok(dir)
}

/// Moves the end of the recorded share to the year 2286, in the node's file and in the release's listing. The share was
/// made for one day, and the result of a test must not depend on the date.
fn extend_share(dir: &Path) -> Result<()> {
    let end = listed(dir, "share --list")?[0]["shares"][0]["expires_at"].to_string();
    for path in ["node/shares.json", "listed/share --list"].map(|file| dir.join(file)) {
        std::fs::write(&path, std::fs::read_to_string(&path)?.replace(&end, "9999999999999"))?;
    }
    Ok(())
}

/// Returns the output of a command of the release.
fn listed(dir: &Path, command: &str) -> Result<Value> {
    Ok(serde_json::from_slice(&std::fs::read(dir.join("listed").join(command))?)?)
}

/// Returns true if the values are equal, except for fields that were added since the release.
fn has_all_of(today: &Value, released: &Value) -> bool {
    match (today, released) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().all(|(name, field)| has_all_of(&today[name], field)),
        (Value::Array(now), Value::Array(then)) => {
            now.len() == then.len() && now.iter().zip(then).all(|(now, then)| has_all_of(now, then))
        }
        _ => today == released,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_and_log_give_the_digest_of_the_release() -> Result<()> {
    let dir = unpack()?;
    let (files, status) = (dir.path().join("node/raft"), listed(dir.path(), "cluster status")?);
    blixard_consensus::prepare(&files, true)?;
    let config = RaftConfig::default();
    let raft = Raft::start(&files, NodeId(1), config, testing::transport().await, Arc::default()).await?;
    raft.barrier().await?;
    let snapshot = raft.view().snapshot;
    assert!(snapshot > 0 && Some(snapshot) < status["applied"].as_u64(), "the state must come from both files");
    assert_eq!(json!(BlobHash(raft.read(|state| state.digest()))), status["state_digest"]);
    raft.shutdown().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_has_everything_that_the_release_stored() -> Result<()> {
    let dir = unpack()?;
    extend_share(dir.path())?;
    let (node, client) = start_node(dir.path(), 1).await?;
    let risen = async {
        while client.feature_level(false).await?.level == 1 {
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
        ("doc ls config", json!(client.entries(&config, "", false).await?)),
        ("doc share config --list", json!(client.document_shares(&config).await?)),
        ("catalog list", json!(client.catalogs().await?)),
        ("share --list", json!(client.shares().await?)),
        ("transfer limit", json!(client.limits(None).await?)),
    ] {
        let released = listed(dir.path(), command)?;
        assert!(has_all_of(&today, &released), "{command}:\n{today}\nwas\n{released}");
    }
    assert_eq!(client.value(&config, &"app.conf".parse()?).await?, "level = 3\n");
    let disk: Vec<_> = client.export_image(&"disk".parse()?, "disk").await?.try_collect().await?;
    assert!(disk.concat() == std::fs::read(dir.path().join("disk.raw"))?);
    client.close().await;
    node.shutdown().await;
    Ok(())
}
