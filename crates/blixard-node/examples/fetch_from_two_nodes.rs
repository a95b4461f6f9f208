//! Fetches the blob of an image from two nodes at once.
//!
//! Three nodes on loopback form a cluster, with the fake hypervisor and a temporary folder. The first one gets an image,
//! and the second one a copy. The third one then fetches different pieces from both, and checks each by its BLAKE3 hash.
//!
//! ```text
//! cargo run -p blixard-node --example fetch_from_two_nodes
//! ```

#![allow(clippy::print_stdout, reason = "an example shows its result")]

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use blixard_api::user::UserState;
use blixard_api::{AddImage, Client, ImageSource, PeerBytesView, SetLimits};
use blixard_core::NodeId;
use blixard_node::Node;
use blixard_node::config::{HypervisorKind, Layers, NodeConfig};
use blixard_node::transport::Registry;
use bytes::Bytes;

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let user = UserState::at(dir.path().join("user"));
    let first = Node::start(settings(1, dir.path())?, user.clone()).await?;
    let second = Node::start(settings(2, dir.path())?, user.clone()).await?;
    let third = Node::start(settings(3, dir.path())?, user.clone()).await?;
    let client = Client::open(
        user.client_key()?,
        vec![Registry::read(first.registry())?.address()],
    )
    .await?;

    // A disk of 8 MiB with a boot sector. Its content is random, because zeros are not sent.
    let mut disk = vec![0_u8; 8 << 20];
    getrandom::fill(&mut disk[512..])?;
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    let blob = client
        .upload(futures::stream::iter([Ok(Bytes::from(disk))]))
        .await?;
    let source = ImageSource::Disk { disk: blob.hash };
    let image = client
        .add_image(&AddImage {
            name: "disk".parse()?,
            source,
        })
        .await?
        .name;

    // The limit makes the transfer to node 3 slow enough to watch.
    client
        .set_limits(
            Some(NodeId(3)),
            &SetLimits {
                down_bytes_per_s: Some(4 << 20),
                ..SetLimits::default()
            },
        )
        .await?;
    for receiver in [NodeId(2), NodeId(3)] {
        client.fetch_image(&image, Some(receiver), None).await?;
        while !client.image(&image).await?.holders.contains(&receiver) {
            tokio::time::sleep(Duration::from_millis(250)).await;
            print_sources(&client, receiver).await?;
        }
    }

    client.close().await;
    for node in [first, second, third] {
        node.shutdown().await;
    }
    Ok(())
}

/// Prints how much image content a node has received from each other node.
async fn print_sources(client: &Client, receiver: NodeId) -> Result<()> {
    for view in client
        .transfers()
        .await?
        .into_iter()
        .filter(|view| view.node == receiver)
    {
        let shown = |from: &PeerBytesView| {
            Some(format!(
                "{} KiB from node {}",
                from.received_bytes >> 10,
                from.peer?
            ))
        };
        let sources: Vec<String> = view.stats.peers.iter().filter_map(shown).collect();
        println!("node {receiver} has {}", sources.join(", "));
    }
    Ok(())
}

/// Returns the settings of a node. It joins the earlier ones; the first one creates the cluster.
fn settings(number: u16, dir: &Path) -> Result<NodeConfig> {
    // Each process has its own ports, so that several examples can run at the same time.
    let address = |number: u16| {
        format!(
            "127.0.0.1:{}",
            10_000 + (std::process::id() % 500) as u16 * 4 + number
        )
    };
    let mut config = Layers::defaults()
        .flag("--id", "id", &number.to_string())?
        .config()?;
    config.bind = address(number).parse()?;
    config.peers = (1..number).map(address).collect();
    config.data_dir = dir.join(format!("node{number}"));
    config.hypervisor = HypervisorKind::Fake;
    // Without this, the cluster itself would make a second copy of each image.
    config.cluster.copies = 1;
    Ok(config)
}
