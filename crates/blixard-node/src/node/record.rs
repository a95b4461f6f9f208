//! Record that a node sends to the cluster about itself.

use std::collections::BTreeMap;

use anyhow::Context;
use blixard_core::{Architecture, Capacity, Node as NodeRecord, Resources, State, UnixMs};

use super::data_dir::DataDir;
use crate::config::NodeConfig;
use blixard_transport::Transport;

/// Minimum memory that is reserved for the host itself.
const HOST_MEMORY_MIB: u64 = 512;
/// File with the disk space that was measured at the first start.
const CAPACITY_FILE: &str = "capacity.json";

/// Returns the resources that this host offers to vms.
fn offered(config: &NodeConfig, data: &DataDir) -> anyhow::Result<Resources> {
    if config.witness {
        return Ok(Resources::default());
    }
    let facts = blixard_hypervisor::probe(data.path()).context("measure this host")?;
    let disk_mib = match config.capacity.disk_mib {
        Some(disk_mib) => disk_mib,
        // Measured only once, because the free space shrinks as vms use it.
        None => {
            match data.read::<u64>(CAPACITY_FILE, "the node then measures the free space again")? {
                Some(disk_mib) => disk_mib,
                None => {
                    let disk_mib = facts.disk_free_bytes >> 20;
                    data.write(CAPACITY_FILE, &disk_mib)?;
                    disk_mib
                }
            }
        }
    };
    let host_mib = (facts.memory_mib / 10).max(HOST_MEMORY_MIB);
    Ok(Resources {
        vcpus: config
            .capacity
            .vcpus
            .unwrap_or_else(|| u64::from(facts.cores)),
        memory_mib: config
            .capacity
            .memory_mib
            .unwrap_or_else(|| facts.memory_mib.saturating_sub(host_mib)),
        disk_mib,
    })
}

/// Returns this node's record for the cluster.
pub(super) fn record(
    config: &NodeConfig,
    data: &DataDir,
    transport: &Transport,
) -> anyhow::Result<NodeRecord> {
    let physical = offered(config, data)?;
    let own = transport.address();
    Ok(NodeRecord {
        id: config.id,
        endpoint: own.endpoint,
        addresses: own.addresses,
        relay_url: own.relay_url,
        capacity: Capacity {
            physical,
            overcommit_vcpus_percent: config.capacity.overcommit_vcpus_percent,
            overcommit_memory_percent: config.capacity.overcommit_memory_percent,
            overcommit_disk_percent: config.capacity.overcommit_disk_percent,
        },
        labels: config
            .labels
            .clone()
            .into_iter()
            .collect::<BTreeMap<_, _>>(),
        shares_images: config.shares_images(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        joined_at: UnixMs(0),
    })
}

/// Sets the vCPUs of a record to 0 while the state has another architecture for the node's guests, as it does before an
/// ARM64 node has reported its own. Without vCPUs, a leader of any release places no VM there.
pub(super) fn offered_in(
    state: &State,
    architecture: Architecture,
    mut record: NodeRecord,
) -> NodeRecord {
    if state.architecture_of_node(record.id) != architecture {
        record.capacity.physical.vcpus = 0;
    }
    record
}
