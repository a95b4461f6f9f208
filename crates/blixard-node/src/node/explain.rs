//! Dry run of joining: reports which sources of nodes `blixard node` would try, which nodes each names, and what these
//! nodes answer.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::{Capacity, ClusterId, EndpointId, Node as NodeRecord, Resources, UnixMs};
use futures::future::join_all;
use serde::Serialize;

use super::data_dir;
use super::enter::{self, MEMBERS_FILE};
use super::join_targets::{self, JoinTarget, SourceResult};
use crate::api::join::{self, JoinAnswer, JoinRefusal, JoinRequest};
use crate::config::{NodeConfig, RelayMode};
use blixard_api::user::UserState;
use blixard_transport::{Protocol, SecretKey, Ticket, Transport, TransportConfig};

/// Time limit for looking up one key. A real node would already connect in the meantime.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Result of one way of finding the cluster.
#[derive(Debug, Clone, Serialize)]
pub struct Finding {
    /// Source: `ticket`, an entry of `peers`, `members.json` for the last known members, `mdns` or `dht`.
    pub by: String,
    /// Key of the node that it leads to.
    pub endpoint_id: Option<EndpointId>,
    /// Addresses of that node, according to this source.
    pub addresses: Vec<SocketAddr>,
    /// Reason why it leads to no node.
    pub problem: Option<String>,
}

/// Answer of a node that was found.
#[derive(Debug, Clone, Serialize)]
pub struct Asked {
    /// Key of the node.
    pub endpoint_id: EndpointId,
    /// Cluster that this host asked to join.
    pub cluster_id: ClusterId,
    /// Time until the answer, in milliseconds.
    pub took_ms: u64,
    /// True when this host could join or return through this node.
    pub is_willing: bool,
    /// Answer of the node, or the reason why there is none.
    pub answer: String,
    /// Reason for a refusal, if the node gave one.
    #[serde(skip)]
    pub refusal: Option<JoinRefusal>,
}

/// Result of a dry run of joining.
#[derive(Debug, Clone, Serialize)]
pub struct JoinPlan {
    /// Cluster that the data directory already belongs to.
    pub member_of: Option<ClusterId>,
    /// Ways of finding the cluster, in the order in which they are tried. Those for the same node are tried in
    /// parallel.
    pub findings: Vec<Finding>,
    /// Answers of the nodes, in the order in which they are asked.
    pub asked: Vec<Asked>,
}

/// Performs a dry run of joining with this configuration. It changes nothing on this host or in the cluster.
///
/// # Errors
/// Fails when a file of the node cannot be read, or no socket can be opened.
pub async fn explain_join(config: &NodeConfig, user: &UserState) -> anyhow::Result<JoinPlan> {
    let ticket: Option<Ticket> = config
        .join
        .as_ref()
        .map(|text| text.parse())
        .transpose()
        .context("read the ticket")?;
    let membership = data_dir::membership_of(&config.data_dir)?;
    let mut known = enter::known_peers(&config.data_dir);

    let transport = open_transport(config).await?;

    let mut results = Vec::new();
    if let Some(membership) = &membership {
        let members = enter::known_members(&config.data_dir).into_iter();
        let others = members.filter(|member| member.id != membership.node);
        let targets = others.map(|member| JoinTarget {
            peer: member.address,
            cluster: membership.cluster,
            secret: None,
        });
        results.push(SourceResult {
            source: MEMBERS_FILE.to_owned(),
            found: Ok(targets.collect()),
        });
    }
    results.extend(join_targets::find(&config.peers, ticket.as_ref(), user, &mut known).await);
    let dry_run = DryRun {
        transport: &transport,
        config,
        is_member: membership.is_some(),
    };
    let mut plan = JoinPlan {
        member_of: membership.map(|known| known.cluster),
        findings: vec![],
        asked: vec![],
    };
    for result in results {
        let by = result.source;
        match result.found {
            Err(error) => {
                let problem = Some(format!("{error:#}"));
                plan.findings.push(Finding {
                    by,
                    endpoint_id: None,
                    addresses: vec![],
                    problem,
                });
            }
            Ok(targets) => {
                // A node that several sources name is asked only once.
                let (known, new): (Vec<_>, Vec<_>) = targets
                    .into_iter()
                    .partition(|target| plan.has_asked(target));
                let repeated = known
                    .into_iter()
                    .map(|target| finding(&by, target.peer.endpoint, target.peer.addresses));
                plan.findings.extend(repeated);
                for (findings, asked) in
                    join_all(new.iter().map(|target| dry_run.ask(&by, target))).await
                {
                    plan.findings.extend(findings);
                    plan.asked.push(asked);
                }
            }
        }
    }
    transport.close().await;
    Ok(plan)
}

/// Opens an endpoint for dry runs.
pub(super) async fn open_transport(config: &NodeConfig) -> anyhow::Result<Transport> {
    let mut bind = join_targets::bind_addresses(config);
    bind.iter_mut().for_each(|address| address.set_port(0));
    // A new key, because the node itself may be running with its own.
    let key = SecretKey::generate();
    let transport = Transport::open(TransportConfig {
        key,
        bind,
        uses_relays: config.relay.mode != RelayMode::Off,
    })
    .await?;
    join_targets::start_discovery(&transport, config, false)?;
    Ok(transport)
}

/// Asks a member whether it would admit a new node with this configuration.
pub(super) async fn rehearse(
    transport: &Transport,
    config: &NodeConfig,
    target: &JoinTarget,
) -> anyhow::Result<JoinAnswer> {
    DryRun {
        transport,
        config,
        is_member: false,
    }
    .answer(target)
    .await
}

fn finding(by: &str, key: EndpointId, addresses: Vec<SocketAddr>) -> Finding {
    Finding {
        by: by.to_owned(),
        endpoint_id: Some(key),
        addresses,
        problem: None,
    }
}

impl JoinPlan {
    fn has_asked(&self, target: &JoinTarget) -> bool {
        self.asked.iter().any(|asked| {
            (asked.endpoint_id, asked.cluster_id) == (target.peer.endpoint, target.cluster)
        })
    }
}

struct DryRun<'a> {
    transport: &'a Transport,
    config: &'a NodeConfig,
    is_member: bool,
}

impl DryRun<'_> {
    async fn ask(&self, by: &str, target: &JoinTarget) -> (Vec<Finding>, Asked) {
        let key = target.peer.endpoint;
        let mut findings = vec![finding(by, key, target.peer.addresses.clone())];
        let begun = Instant::now();
        let answering = async {
            let answer = self.answer(target).await;
            (answer, begun.elapsed())
        };
        let (looked_up, (answer, took)) =
            tokio::join!(self.transport.looked_up(key, LOOK_UP_TIMEOUT), answering);
        findings.extend(
            looked_up
                .into_iter()
                .map(|(by, addresses)| finding(by, key, addresses)),
        );
        let (is_willing, answer, refusal) = match answer {
            Ok(JoinAnswer::WouldAdmit) => (true, "would let this node in".to_owned(), None),
            Ok(JoinAnswer::Admitted { .. }) => (true, "answers".to_owned(), None),
            Ok(JoinAnswer::Refused(refusal)) => (
                false,
                format!("would not let this node in: {refusal}"),
                Some(refusal),
            ),
            Ok(JoinAnswer::TryLater(reason)) => {
                (false, format!("cannot decide now: {reason}"), None)
            }
            Ok(JoinAnswer::InUse) => (
                false,
                "another process answers to this node's key".to_owned(),
                None,
            ),
            Err(error) => (false, format!("{error:#}"), None),
        };
        let took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        (
            findings,
            Asked {
                endpoint_id: key,
                cluster_id: target.cluster,
                took_ms,
                is_willing,
                answer,
                refusal,
            },
        )
    }

    async fn answer(&self, target: &JoinTarget) -> anyhow::Result<JoinAnswer> {
        if self.is_member {
            // A real node would use its own key, which may be in use now. So this only checks that the member accepts a
            // connection.
            self.transport.learn(&target.peer);
            let connection = self
                .transport
                .connect(target.peer.endpoint, Protocol::Join)
                .await?;
            connection.close(0u32.into(), b"done");
            return Ok(JoinAnswer::Admitted {
                cluster: target.cluster,
                members: vec![],
            });
        }
        let request = JoinRequest {
            cluster: target.cluster,
            node: self.record(),
            incarnation: self.transport.incarnation(),
            secret: target.secret.clone(),
            is_blank: true,
            is_rehearsal: true,
        };
        if let (Some(relay), Some(secret)) = (&target.peer.relay_url, &target.secret) {
            self.transport.show_pass(relay, &secret.hash()).await;
        }
        Ok(join::send_request(self.transport, &target.peer, &request)
            .await?
            .0)
    }

    /// Returns the node's record, with the fields that matter for admission.
    fn record(&self) -> NodeRecord {
        let own = self.transport.address();
        NodeRecord {
            id: self.config.id,
            endpoint: own.endpoint,
            addresses: own.addresses,
            relay_url: own.relay_url,
            capacity: Capacity {
                physical: Resources::default(),
                overcommit_vcpus_percent: self.config.capacity.overcommit_vcpus_percent,
                overcommit_memory_percent: self.config.capacity.overcommit_memory_percent,
                overcommit_disk_percent: self.config.capacity.overcommit_disk_percent,
            },
            labels: self.config.labels.clone(),
            shares_images: self.config.shares_images(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            joined_at: UnixMs(0),
        }
    }
}
