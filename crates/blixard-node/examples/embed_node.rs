//! Embeds a node in a program: starts it, reads the state of its cluster, and stops it.
//!
//! The node listens on loopback, and keeps all files in a temporary folder. VMs on it are only entries in that folder,
//! because it uses the fake hypervisor. As it has no peer to join, it creates a cluster.
//!
//! ```text
//! cargo run -p blixard-node --example embed_node
//! ```

#![allow(clippy::print_stdout, reason = "an example shows its result")]

use std::path::Path;

use anyhow::Result;
use blixard_api::Client;
use blixard_api::user::UserState;
use blixard_node::Node;
use blixard_node::config::{HypervisorKind, Layers, NodeConfig};
use blixard_node::transport::Registry;

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    // The key in this folder becomes the first client of the new cluster.
    let user = UserState::at(dir.path().join("user"));
    let node = Node::start(settings(dir.path())?, user.clone()).await?;
    println!("cluster: {}", node.cluster());

    let address = Registry::read(node.registry())?.address();
    let client = Client::open(user.client_key()?, vec![address]).await?;
    for member in client.cluster(false).await?.nodes {
        println!(
            "node {}: {:?}, {} processors",
            member.id, member.state, member.capacity.vcpus
        );
    }

    // A program that runs for long also waits for `node.ended()`: the cluster can remove the node.
    client.close().await;
    node.shutdown().await;
    Ok(())
}

/// Returns the settings of the node. All others keep their defaults.
fn settings(dir: &Path) -> Result<NodeConfig> {
    let mut config = Layers::defaults().flag("--id", "id", "1")?.config()?;
    // Each process has its own port, so that several examples can run at the same time.
    let port = 10_000 + (std::process::id() % 500) as u16 * 4;
    config.bind = ([127, 0, 0, 1], port).into();
    config.data_dir = dir.join("node");
    config.hypervisor = HypervisorKind::Fake;
    Ok(config)
}
