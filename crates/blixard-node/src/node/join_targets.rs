//! Finds the nodes that a joining node asks for admission, in order: first the nodes of its ticket, then those behind
//! each entry of `peers`.

use std::time::Duration;

use anyhow::Context;
use blixard_core::ClusterId;
use blixard_core::limits::ADDRESSES_MAX;
use serde::{Deserialize, Serialize};

use crate::config::NodeConfig;
use blixard_api::Target;
use blixard_api::user::UserState;
use blixard_transport::{PeerAddress, Ticket, TicketSecret, Transport};

/// Time in which an entry of `peers` has to name its addresses for a hello.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Node that can be asked for admission.
#[derive(Debug, Clone)]
pub(super) struct JoinTarget {
    /// Addresses of the node.
    pub(super) peer: PeerAddress,
    /// Cluster to join through it.
    pub(super) cluster: ClusterId,
    /// Ticket secret to present, if there is one.
    pub(super) secret: Option<TicketSecret>,
}

/// Result of one source of join targets.
#[derive(Debug)]
pub(super) struct SourceResult {
    /// Source: `ticket`, or the entry of `peers`.
    pub(super) source: String,
    pub(super) found: anyhow::Result<Vec<JoinTarget>>,
}

/// Nodes behind an entry of `peers`, saved for the time when that entry does not answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KnownPeer {
    peer: String,
    cluster: ClusterId,
    nodes: Vec<PeerAddress>,
}

/// Resolves an entry of `peers` to its cluster and nodes.
pub(super) async fn resolve(peer: &str) -> anyhow::Result<(ClusterId, Vec<PeerAddress>)> {
    let target: Target = peer.parse()?;
    let (nodes, cluster) = target.resolve(&[]).await?;
    Ok((
        cluster.context("the answer does not name the cluster")?,
        nodes,
    ))
}

/// Adds the addresses that the entries of `peers` name now to those of some members. An answer over plain HTTP removes
/// no address, and adds no member.
pub(super) async fn add_present_addresses(
    peers: &[String],
    cluster: ClusterId,
    members: &mut [PeerAddress],
) {
    let asked = peers
        .iter()
        .map(|peer| tokio::time::timeout(ADDRESS_TIMEOUT, resolve(peer)));
    let answers = futures::future::join_all(asked).await;
    let answers = answers.into_iter().flatten().flatten();
    for (_, nodes) in answers.filter(|(theirs, _)| *theirs == cluster) {
        for node in nodes {
            let Some(member) = members
                .iter_mut()
                .find(|member| member.endpoint == node.endpoint)
            else {
                continue;
            };
            let recorded = std::mem::replace(&mut member.addresses, node.addresses);
            member
                .addresses
                .retain(|address| !recorded.contains(address));
            member.addresses.truncate(ADDRESSES_MAX / 2);
            member.addresses.extend(recorded);
        }
    }
}

/// Returns the results of all sources, in order. Entries of `peers` that answer update `known`; for the others, `known`
/// provides the last result.
pub(super) async fn find(
    peers: &[String],
    ticket: Option<&Ticket>,
    user: &UserState,
    known: &mut Vec<KnownPeer>,
) -> Vec<SourceResult> {
    let mut results = Vec::new();
    if let Some(ticket) = ticket {
        results.push(SourceResult {
            source: "ticket".to_owned(),
            found: Ok(targets(
                &ticket.peers,
                ticket.cluster,
                ticket.secret.as_ref(),
            )),
        });
    }

    // All entries are resolved in parallel, because some of them may be down.
    let resolved = futures::future::join_all(peers.iter().map(|peer| resolve(peer))).await;
    for (peer, answer) in peers.iter().zip(resolved) {
        let source = peer.clone();
        match answer {
            Ok((cluster, nodes)) => {
                let fresh = KnownPeer {
                    peer: peer.clone(),
                    cluster,
                    nodes,
                };
                let found = Ok(targets_behind(&fresh, ticket, user));
                results.push(SourceResult { source, found });
                known.retain(|known| known.peer != *peer);
                known.push(fresh);
            }
            Err(error) => {
                results.push(SourceResult {
                    source,
                    found: Err(error),
                });
                if let Some(earlier) = known.iter().find(|known| known.peer == *peer) {
                    results.push(SourceResult {
                        source: format!("{peer}, as it was before"),
                        found: Ok(targets_behind(earlier, ticket, user)),
                    });
                }
            }
        }
    }
    results
}

/// Returns the nodes behind an entry of `peers`, with a secret for their cluster if this user has one.
fn targets_behind(known: &KnownPeer, given: Option<&Ticket>, user: &UserState) -> Vec<JoinTarget> {
    let secret = match given {
        Some(ticket) if ticket.cluster == known.cluster && ticket.secret.is_some() => {
            ticket.secret.clone()
        }
        // The user has an own ticket if one of the user's nodes has created the cluster.
        _ => user
            .local_ticket(known.cluster)
            .and_then(|ticket| ticket.secret),
    };
    targets(&known.nodes, known.cluster, secret.as_ref())
}

fn targets(
    nodes: &[PeerAddress],
    cluster: ClusterId,
    secret: Option<&TicketSecret>,
) -> Vec<JoinTarget> {
    nodes
        .iter()
        .map(|node| JoinTarget {
            peer: node.clone(),
            cluster,
            secret: secret.cloned(),
        })
        .collect()
}

/// Enables the configured discovery services for an endpoint. Only a node announces itself; a tool that searches does
/// not.
pub(super) fn start_discovery(
    transport: &Transport,
    config: &NodeConfig,
    is_node: bool,
) -> anyhow::Result<()> {
    if config.p2p_enabled && config.enable_mdns_discovery {
        transport.meet_neighbours()?;
    }
    if config.p2p_enabled && config.enable_dht_discovery {
        transport.join_dht(&config.dht_bootstrap, is_node)?;
    }
    Ok(())
}

/// Returns the configured bind address. For an unspecified address, returns those of both IP versions.
pub(super) fn bind_addresses(config: &NodeConfig) -> Vec<std::net::SocketAddr> {
    let port = config.bind.port();
    if config.bind.ip().is_unspecified() {
        vec![([0, 0, 0, 0], port).into(), ([0; 16], port).into()]
    } else {
        vec![config.bind]
    }
}
