//! An agent with the fake driver, for the tests of this crate and of those above it.

use std::sync::Arc;
use std::time::Duration;

use blixard_blobs::testing::TestNode;
use blixard_consensus::{Raft, testing};
use blixard_hypervisor::{FakeDriver, Kernel, Launch, MEMORY_MIB_MIN, NetworkCard, PermitFile};

use crate::agent::{Agent, AgentServices};
use crate::lazy::LazyDisks;
use crate::network::{GuestNetwork, NetworkServices};
use crate::transfers::Transfers;
use crate::trash::Trash;

/// Returns a launch that the fake driver accepts.
pub fn small_launch() -> Launch {
    let mut launch = Launch::new("01", "web", 1, MEMORY_MIB_MIN);
    launch.kernel = Some(Kernel::new("/kernel", None, ""));
    launch
        .network_cards
        .push(NetworkCard::new([0x52, 0x54, 0, 1, 2, 3]));
    launch
}

/// Creates an agent with the fake driver.
pub fn agent(node: &TestNode, raft: Raft) -> Agent {
    let file = node.dir.join("transfers.json");
    let images = node.images.clone();
    let transfers = Transfers::open(&file, 1, images.clone(), Arc::default()).unwrap();
    let disks = LazyDisks::open(
        &node.dir.join("lazy"),
        images.clone(),
        Duration::ZERO,
        Arc::default(),
    )
    .unwrap();
    let driver = Arc::new(FakeDriver::new(&node.dir.join("vms")).unwrap());
    let permit = PermitFile::of(&node.dir).unwrap();
    let network = GuestNetwork::new(NetworkServices {
        me: testing::NODE,
        raft: raft.clone(),
        transport: node.transport.clone(),
        metrics: Arc::default(),
        settings: Default::default(),
        command: None,
        folder: node.dir.join("router"),
        vms: node.dir.join("vms"),
    });
    let vms = node.dir.join("vms");
    let trash = Trash::new(
        testing::NODE,
        raft.clone(),
        driver.clone(),
        vms.clone(),
        Default::default(),
    );
    let services = AgentServices {
        trash,
        stamps: crate::stamps::Stamps::new(testing::NODE, raft.clone(), vms),
        images,
        transfers,
        disks,
        driver,
        permit,
        network: network.unwrap(),
    };
    Agent::new(testing::NODE, raft, services, Arc::default())
}
