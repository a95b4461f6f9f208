//! DNS records of a cluster. Nodes and clients find the cluster with them.

use anyhow::bail;
use blixard_api::{Client, Role};
use blixard_core::NodeId;
use blixard_transport::{Domain, PeerAddress, dns_record};
use serde::Serialize;

use crate::support::output::{self, Output};

/// Time for which name servers may cache a record, in seconds. Addresses change rarely, but a change should take effect
/// soon.
const TTL_S: u32 = 300;

/// DNS record to publish.
#[derive(Debug, Serialize)]
struct Record {
    name: String,
    #[serde(rename = "type")]
    kind: &'static str,
    ttl_s: u32,
    value: String,
    /// Node that the record describes.
    node: NodeId,
}

/// Prints a record for each voter, because voters stay in the cluster longer than other nodes.
pub(super) async fn print_records(
    client: &Client,
    domain: &Domain,
    output: Output,
) -> anyhow::Result<()> {
    let cluster = client.cluster_without_digest(false).await?;
    let voters = cluster
        .nodes
        .into_iter()
        .filter(|node| matches!(node.role, Some(Role::Leader | Role::Voter)));
    let mut records = Vec::new();
    for node in voters {
        let peer = PeerAddress {
            endpoint: node.endpoint_id,
            addresses: node.addresses,
            relay_url: node.relay_url,
        };
        records.push(Record {
            name: domain.record_name(),
            kind: "TXT",
            ttl_s: TTL_S,
            value: dns_record(cluster.cluster_id, peer),
            node: node.id,
        });
    }
    if records.is_empty() {
        bail!("the cluster has no voters to publish: try again in a moment");
    }
    output.show(
        &records,
        |records| records.iter().map(zone_line).collect(),
        |records| records.iter().map(|record| record.value.clone()).collect(),
    )?;
    output::note(&format!(
        "publish these records; then `--peers {domain}` and `--addr {domain}` find the cluster"
    ));
    Ok(())
}

fn zone_line(record: &Record) -> String {
    let Record {
        name,
        kind,
        ttl_s,
        value,
        node,
    } = record;
    format!(
        "{name} {ttl_s} IN {kind} \"{}\" ; node {node}\n",
        output::clean(value)
    )
}
