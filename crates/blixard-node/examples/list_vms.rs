//! Lists the VMs of a cluster with the client of the control API.
//!
//! Without an argument, it starts a node with one VM and asks that node. The node listens on loopback, uses the fake
//! hypervisor, and keeps all files in a temporary folder. With an address, it asks that node, with your client key.
//!
//! ```text
//! cargo run -p blixard-node --example list_vms
//! cargo run -p blixard-node --example list_vms -- 127.0.0.1:7001
//! ```

#![allow(clippy::print_stdout, reason = "an example shows its result")]

use std::time::Duration;

use anyhow::Result;
use blixard_api::user::UserState;
use blixard_api::{AddImage, Client, CreateVm, ImageSource, Target};
use blixard_node::Node;
use blixard_node::config::{HypervisorKind, Layers};
use bytes::Bytes;

#[tokio::main]
async fn main() -> Result<()> {
    if let Some(address) = std::env::args().nth(1) {
        return list(&connect(&UserState::locate()?, &address).await?).await;
    }
    let dir = tempfile::tempdir()?;
    let user = UserState::at(dir.path().join("user"));
    let mut config = Layers::defaults().flag("--id", "id", "1")?.config()?;
    // Each process has its own port, so that several examples can run at the same time.
    config.bind = (
        [127, 0, 0, 1],
        10_000 + (std::process::id() % 500) as u16 * 4,
    )
        .into();
    config.data_dir = dir.path().join("node");
    config.hypervisor = HypervisorKind::Fake;
    let address = config.bind.to_string();
    let node = Node::start(config, user.clone()).await?;
    let client = connect(&user, &address).await?;
    create_vm(&client).await?;
    list(&client).await?;
    node.shutdown().await;
    Ok(())
}

/// Opens a client with the user's key. The address is HOST:PORT, a ticket, or the path of a registry file.
async fn connect(user: &UserState, address: &str) -> Result<Client> {
    let target: Target = address.parse()?;
    let (nodes, _) = target.resolve(&user.known_peers()).await?;
    Client::open(user.client_key()?, nodes).await
}

/// Prints the VMs, and closes the client.
async fn list(client: &Client) -> Result<()> {
    for vm in client.vms(false).await? {
        println!(
            "{}: {}, {} MiB of memory, image {}",
            vm.name, vm.phase, vm.memory_mib, vm.image
        );
    }
    client.close().await;
    Ok(())
}

/// Creates a VM from an empty disk, and waits until it runs.
async fn create_vm(client: &Client) -> Result<()> {
    let mut disk = vec![0_u8; 1 << 20];
    // Signature of a boot sector, without which the node refuses the disk.
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    let blob = client
        .upload(futures::stream::iter([Ok(Bytes::from(disk))]))
        .await?;
    client
        .add_image(&AddImage {
            name: "empty".parse()?,
            source: ImageSource::Disk { disk: blob.hash },
        })
        .await?;
    let request =
        serde_json::json!({ "name": "web", "image": "empty", "vcpus": 1, "memory_mib": 64 });
    let mut vm = client
        .create_vm(&serde_json::from_value::<CreateVm>(request)?)
        .await?;
    while vm.settled().is_none() {
        tokio::time::sleep(Duration::from_millis(100)).await;
        vm = client.vm(&vm.name).await?;
    }
    Ok(())
}
