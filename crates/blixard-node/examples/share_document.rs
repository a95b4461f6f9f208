//! Shares a document with another cluster by a ticket.
//!
//! Two nodes on loopback each create a cluster, with the fake hypervisor and a temporary folder. The second cluster
//! follows a document of the first one. It receives each new value at once, and cannot write.
//!
//! ```text
//! cargo run -p blixard-node --example share_document
//! ```

#![allow(clippy::print_stdout, reason = "an example shows its result")]

use std::path::Path;
use std::pin::pin;

use anyhow::{Context, Result};
use blixard_api::user::UserState;
use blixard_api::{Client, CreateDocumentShare};
use blixard_node::Node;
use blixard_node::config::{HypervisorKind, Layers};
use blixard_node::transport::Registry;
use bytes::Bytes;
use futures::StreamExt;

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (first_node, first) = start(1, dir.path()).await?;
    let (second_node, second) = start(2, dir.path()).await?;

    // Every cluster has its own document `config`, so the second cluster follows this one under another name.
    let config = "config".parse()?;
    let theirs = "theirs".parse()?;
    let share = first
        .share_document(
            &config,
            CreateDocumentShare {
                write: false,
                ttl_ms: None,
            },
        )
        .await?;
    println!("ticket: {}", share.ticket);
    second.join_document(&theirs, &share.ticket).await?;

    let changes = second.watch_document(&theirs, "").await?;
    let mut changes = pin!(changes);
    first
        .set_value(&config, &"web/motd".parse()?, Bytes::from_static(b"hello"))
        .await?;
    let entry = changes.next().await.context("the node stopped")??;
    let value = second.value(&theirs, &entry.key).await?;
    println!("{}: {}", entry.key, String::from_utf8_lossy(&value));

    first.close().await;
    second.close().await;
    first_node.shutdown().await;
    second_node.shutdown().await;
    Ok(())
}

/// Starts a node with a cluster of its own, and opens a client of it.
async fn start(number: u16, dir: &Path) -> Result<(Node, Client)> {
    let mut config = Layers::defaults()
        .flag("--id", "id", &number.to_string())?
        .config()?;
    // Each process has its own ports, so that several examples can run at the same time.
    config.bind = (
        [127, 0, 0, 1],
        10_000 + (std::process::id() % 500) as u16 * 4 + number,
    )
        .into();
    config.data_dir = dir.join(format!("node{number}"));
    config.hypervisor = HypervisorKind::Fake;
    let user = UserState::at(dir.join(format!("user{number}")));
    let node = Node::start(config, user.clone()).await?;
    let address = Registry::read(node.registry())?.address();
    Ok((node, Client::open(user.client_key()?, vec![address]).await?))
}
