//! Makes a node a member of its cluster: it creates a cluster, joins one, or returns to its own.
//!
//! ```text
//!  data directory      peers or ticket     action
//!  knows a cluster     any                 return; refuse a ticket or peer of another cluster
//!  empty               none                create a cluster
//!  empty               some                join: ask each, with backoff, until admitted or refused; never create one
//! ```

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::{
    Actor, Change, Client, ClientRole, ClusterId, Command, DocumentsSecret, FeatureLevel,
    Generation, LoginSecret, Node as NodeRecord, NodeId, Rejection, State,
};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;

use super::StartError;
use super::data_dir::{DataDir, Membership, read_json};
use super::guests;
use super::join_targets::{self, JoinTarget, KnownPeer};
use super::signals::Signals;
use crate::api::handlers::member::token;
use crate::api::join::{self, JoinAnswer, JoinRefusal, JoinRequest, Member};
use crate::config::NodeConfig;
use blixard_api::user::UserState;
use blixard_consensus::Raft;
use blixard_runtime::clock;
use blixard_transport::{PeerAddress, Ticket, Transport, load_or_create_key};

/// First delay between attempts to join; it doubles each time. Nodes that start together find each other in the first
/// few attempts.
const RETRY_WAIT_MIN: Duration = Duration::from_millis(20);
/// Maximum delay between attempts to join.
const RETRY_WAIT_MAX: Duration = Duration::from_secs(5);
/// Time for a peer to name its cluster when a node returns.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// File with the last known nodes behind each configured peer.
const BOOTSTRAP_FILE: &str = "bootstrap.json";
/// File with the last known members.
pub(super) const MEMBERS_FILE: &str = "members.json";
/// Time limit for the answers to a hello (see `hello`). The next hello goes to other members.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Modules and data that a node needs to become a member.
pub(super) struct JoinContext<'a> {
    pub(super) config: &'a NodeConfig,
    pub(super) data: &'a DataDir,
    pub(super) user: &'a UserState,
    pub(super) transport: &'a Transport,
    pub(super) raft: &'a Raft,
    /// Record of this node for the cluster.
    pub(super) record: NodeRecord,
    pub(super) signals: &'a Signals,
}

/// Rejects a data directory of another node or cluster, before any of its files are opened.
pub(super) fn check_membership(
    data: &DataDir,
    config: &NodeConfig,
    ticket: Option<&Ticket>,
) -> Result<(), StartError> {
    let Some(membership) = data.membership()? else {
        return Ok(());
    };
    if membership.removed {
        return Err(StartError::Removed(membership.node));
    }
    if membership.node != config.id {
        return Err(other_node(data, membership.node));
    }
    match ticket {
        Some(ticket) if ticket.cluster != membership.cluster => {
            Err(other_cluster(data, membership.cluster, ticket.cluster))
        }
        _ => Ok(()),
    }
}

fn other_node(data: &DataDir, node: NodeId) -> StartError {
    let dir = data.path().display();
    StartError::OtherOwner(format!(
        "the data directory {dir} belongs to node {node}: start it with --id {node}, or give another --data-dir"
    ))
}

fn other_cluster(data: &DataDir, own: ClusterId, asked: ClusterId) -> StartError {
    StartError::OtherOwner(format!(
        "the data directory {} belongs to cluster {own}, but this node is configured to join cluster {asked}: give \
         an empty --data-dir, and if the old cluster has other nodes, remove this one there with `blixard host remove`",
        data.path().display()
    ))
}

impl JoinContext<'_> {
    /// Makes this node a member, and returns its cluster. There is no time limit.
    pub(super) async fn enter(&self, ticket: Option<&Ticket>) -> Result<ClusterId, StartError> {
        if let Some(membership) = self.data.membership()? {
            // The replica may be outdated until a leader confirms the committed entries. So the node first contacts the
            // last known members.
            learn_members(
                self.transport,
                self.config.id,
                &known_members(self.data.path()),
            );
            self.check_peers(&membership).await?;
            return Ok(membership.cluster);
        }
        // The membership file is missing, but the Raft log still contains the node's number.
        if let Some(node) = self.raft.conflicting_id().await? {
            return Err(other_node(self.data, node));
        }
        if ticket.is_some() || !self.config.peers.is_empty() {
            return self.join(ticket).await;
        }
        self.create_cluster().await
    }

    /// Checks that the peers belong to this node's cluster. Peers that do not answer may be down, and are skipped.
    async fn check_peers(&self, membership: &Membership) -> Result<(), StartError> {
        let asked = self
            .config
            .peers
            .iter()
            .map(|peer| tokio::time::timeout(CHECK_TIMEOUT, join_targets::resolve(peer)));
        for (cluster, nodes) in futures::future::join_all(asked)
            .await
            .into_iter()
            .flatten()
            .flatten()
        {
            if cluster != membership.cluster {
                return Err(other_cluster(self.data, membership.cluster, cluster));
            }
            for node in nodes
                .iter()
                .filter(|node| node.endpoint != self.record.endpoint)
            {
                // Only the address is used. Membership must come from the replicated state, not from an answer over
                // plain HTTP.
                self.transport.learn(node);
            }
        }
        Ok(())
    }

    /// Creates a cluster with this node as its first member, or completes an interrupted creation.
    async fn create_cluster(&self) -> Result<ClusterId, StartError> {
        let key_path = self.data.join("cluster.key");
        let begun = key_path.exists();
        if !begun && self.raft.is_initialized().await? {
            return Err(StartError::OtherOwner(format!(
                "the node in {} has not finished joining a cluster: start it again with the same --peers or --join",
                self.data.path().display()
            )));
        }
        // Written before Raft starts, so that a crash in between can be distinguished from an interrupted join.
        let cluster = ClusterId(load_or_create_key(&key_path)?.id().0);
        tracing::info!(%cluster, "creating a cluster, because no peer or ticket to join is given");
        if !self.raft.is_initialized().await? {
            self.raft.create_group().await?;
        }
        // After the barrier, the commands of an earlier attempt are applied.
        self.raft
            .barrier()
            .await
            .context("read the commands of an earlier attempt to create the cluster")?;
        if self.raft.read(|state| state.cluster).is_none() {
            let client = self
                .user
                .client_key()
                .context("create the key of this user, who is the first client of the cluster")?;
            let client = Client {
                key: client.id(),
                name: self.user.user_name(),
                added_at: clock::now(),
                role: ClientRole::Admin,
            };
            let node = NodeRecord {
                joined_at: clock::now(),
                ..self.record.clone()
            };
            let init = Change::InitCluster {
                cluster,
                node,
                client,
                settings: self.config.cluster,
            };
            self.write(init).await?;
        }
        // The leader would do this a moment later, but a new cluster should have all features when it is ready.
        while let Some(level) = self.raft.read(State::plan_level) {
            self.write(Change::RaiseLevel { level }).await?;
        }
        if self.raft.read(|state| state.documents_secret.is_none()) {
            let mut secret = [0; 32];
            getrandom::fill(&mut secret).context("generate the secret of the documents")?;
            self.write(Change::SetDocumentsSecret(DocumentsSecret(secret)))
                .await?;
        }
        if self
            .raft
            .read(|state| state.level >= FeatureLevel::THIRD && state.logins.current.is_none())
        {
            let mut secret = [0; 32];
            getrandom::fill(&mut secret).context("generate the secret for logins to guests")?;
            self.write(Change::RotateLogins(LoginSecret(secret)))
                .await?;
        }
        // Creates a token that never expires, in a file that only this user can read. Other nodes of the same user find
        // it by the cluster's id.
        let (token, secret) = token::new_token(None, None)?;
        self.write(Change::CreateToken(token)).await?;
        self.user.save_local_ticket(&Ticket {
            cluster,
            peers: vec![self.transport.address()],
            secret: Some(secret),
        })?;
        // Written last: without this file, the next start completes the creation.
        self.data.set_membership(&Membership {
            node: self.config.id,
            cluster,
            removed: false,
        })?;
        Ok(cluster)
    }

    async fn write(&self, change: Change) -> Result<(), StartError> {
        let command = Command {
            request: None,
            at: clock::now(),
            by: Actor::Node(self.config.id),
            change,
        };
        let outcome = self
            .raft
            .propose(&command)
            .await
            .context("write the cluster's first commands")?;
        outcome.map(drop).map_err(|rejection| {
            StartError::Failed(anyhow::Error::new(rejection).context("create the cluster"))
        })
    }

    /// Asks the peers in turn until one admits or refuses this node.
    async fn join(&self, ticket: Option<&Ticket>) -> Result<ClusterId, StartError> {
        let is_blank = !self.raft.is_initialized().await?;
        let mut wait = RETRY_WAIT_MIN;
        let mut last_problem = String::new();
        loop {
            let mut problems = Vec::new();
            for JoinTarget {
                peer,
                cluster,
                secret,
            } in self.join_targets(ticket, &mut problems).await
            {
                if let (Some(relay), Some(secret)) = (&peer.relay_url, &secret) {
                    self.transport.show_pass(relay, &secret.hash()).await;
                }
                let incarnation = self.transport.incarnation();
                let node = self.record.clone();
                let request = JoinRequest {
                    cluster,
                    node,
                    incarnation,
                    secret,
                    is_blank,
                    is_rehearsal: false,
                };
                match join::send_request(self.transport, &peer, &request)
                    .await
                    .map(|(answer, _)| answer)
                {
                    Ok(JoinAnswer::Admitted { cluster, members }) => {
                        learn_members(self.transport, self.config.id, &members);
                        keep_members(self.data, &members);
                        self.data.set_membership(&Membership {
                            node: self.config.id,
                            cluster,
                            removed: false,
                        })?;
                        tracing::info!(%cluster, members = members.len(), "joined the cluster");
                        return Ok(cluster);
                    }
                    Ok(JoinAnswer::Refused(refusal)) => return Err(StartError::Refused(refusal)),
                    Ok(JoinAnswer::TryLater(reason)) => problems.push(reason),
                    Ok(JoinAnswer::WouldAdmit | JoinAnswer::InUse) => {
                        problems.push("the node sent an unexpected answer".to_owned());
                    }
                    Err(error) => problems.push(format!("{error:#}")),
                }
            }
            let problem = problems.join("; ");
            if problem != last_problem {
                tracing::warn!(problem, "cannot join the cluster yet; retrying");
                self.signals
                    .set_progress(&format!("waiting to join the cluster: {problem}"));
                last_problem = problem;
            }
            tokio::time::sleep(wait).await;
            wait = (wait * 2).min(RETRY_WAIT_MAX);
        }
    }

    /// Returns the nodes that can be asked for admission. Adds an entry to `problems` for each source without nodes.
    async fn join_targets(
        &self,
        ticket: Option<&Ticket>,
        problems: &mut Vec<String>,
    ) -> Vec<JoinTarget> {
        let before = known_peers(self.data.path());
        let mut known = before.clone();
        let results = join_targets::find(&self.config.peers, ticket, self.user, &mut known).await;
        if known != before
            && let Err(error) = self.data.write(BOOTSTRAP_FILE, &known)
        {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to save the nodes behind the configured peers"
            );
        }
        let mut targets = Vec::new();
        for result in results {
            match result.found {
                Ok(found) => targets.extend(found),
                Err(error) => problems.push(format!("{error:#}")),
            }
        }
        targets
    }
}

/// Returns the last known nodes behind the configured peers. Without the file, only the peers themselves can be asked.
pub(super) fn known_peers(dir: &Path) -> Vec<KnownPeer> {
    let known = read_json(
        &dir.join(BOOTSTRAP_FILE),
        "the node writes it again when a peer answers",
    )
    .unwrap_or_else(|error| {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to read the saved nodes behind the configured peers; continuing without them"
        );
        None
    });
    known.unwrap_or_default()
}

/// Returns the last known members, for use while the replica is outdated. The file may be lost or damaged: the replica
/// and its members provide the list again.
pub(super) fn known_members(dir: &Path) -> Vec<Member> {
    let known = read_json(&dir.join(MEMBERS_FILE), "other members send the list again")
        .unwrap_or_else(|error| {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to read the saved members; continuing without them"
            );
            None
        });
    known.unwrap_or_default()
}

/// Saves the members for the next start.
pub(super) fn keep_members(data: &DataDir, members: &[Member]) {
    if let Err(error) = data.write(MEMBERS_FILE, &members) {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to save the members for the next start"
        );
    }
}

/// Grants access to members and stores their addresses, before the replicated state names them.
fn learn_members(transport: &Transport, me: NodeId, members: &[Member]) {
    for member in members.iter().filter(|member| member.id != me) {
        transport.learn(&member.address);
    }
    transport
        .access()
        .add_members(members.iter().map(|member| member.address.endpoint));
}

/// Reason why a node no longer belongs to its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemovalReason {
    /// The cluster removed it.
    Removed,
    /// The cluster was recovered without this node and the members that it is connected to.
    LeftBehind,
}

/// Reason why a node must stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HelloError {
    /// It no longer belongs to its cluster.
    Gone(RemovalReason),
    /// Another process uses its key, and therefore runs from a copy of its data directory.
    InUse,
}

/// Sends a hello: a join request from a node that is a member already. The other members learn its addresses from the
/// record `me`. A node that `is_lost`, without contact with a leader, also learns of members that its replica lacks.
/// `own` is this node's generation, which rises with each recovery of the cluster.
///
/// Fails when the cluster no longer accepts the node. The first positive answer sets `begin`, the time from which
/// guests may start.
pub(super) async fn hello(
    transport: &Transport,
    own: Generation,
    me: &NodeRecord,
    cluster: ClusterId,
    others: &[PeerAddress],
    begin: &watch::Sender<Option<Instant>>,
    is_lost: bool,
) -> Result<(), HelloError> {
    let incarnation = transport.incarnation();
    let request = JoinRequest {
        cluster,
        node: me.clone(),
        incarnation,
        secret: None,
        is_blank: false,
        is_rehearsal: false,
    };
    let mut answers: FuturesUnordered<_> = others
        .iter()
        .map(|peer| join::send_request(transport, peer, &request))
        .collect();
    // Each answer is handled when it arrives, so that an unreachable member does not delay the others.
    let listen = async {
        while let Some(answer) = answers.next().await {
            match answer {
                // The answering node has an older generation: it was given up when the cluster was recovered, but still
                // runs.
                Ok((_, generation)) if generation < own => {
                    tracing::warn!(
                        "a node that was given up when the cluster was recovered still answers: switch it off"
                    );
                }
                Ok((JoinAnswer::Admitted { members, .. }, _)) => {
                    // The replica of the other member may be older, and still contain nodes that were removed.
                    if is_lost {
                        learn_members(transport, me.id, &members);
                    }
                    guests::start_from(begin, Instant::now() + guests::KEY_CHECK_TIMEOUT);
                }
                Ok((JoinAnswer::InUse, _)) => return Err(HelloError::InUse),
                Ok((JoinAnswer::Refused(_), generation)) if generation > own => {
                    return Err(HelloError::Gone(RemovalReason::LeftBehind));
                }
                Ok((JoinAnswer::Refused(JoinRefusal::Rejected(Rejection::NodeRemoved)), _)) => {
                    return Err(HelloError::Gone(RemovalReason::Removed));
                }
                Ok((JoinAnswer::Refused(refusal), _)) => {
                    tracing::warn!(%refusal, "the cluster no longer accepts this node");
                }
                Ok((JoinAnswer::TryLater(reason), _)) => {
                    tracing::debug!(reason, "a member did not answer a hello");
                }
                // Members send this answer only to a rehearsal, which this request is not.
                Ok((JoinAnswer::WouldAdmit, _)) => {}
                Err(error) => {
                    tracing::debug!(
                        error = format!("{error:#}"),
                        "a member did not answer a hello"
                    );
                }
            }
        }
        Ok(())
    };
    tokio::time::timeout(HELLO_TIMEOUT, listen)
        .await
        .unwrap_or(Ok(()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use super::super::upkeep::tests::record;
    use super::*;
    use blixard_consensus::testing;
    use blixard_transport::Protocol;

    #[tokio::test(flavor = "multi_thread")]
    async fn only_a_node_without_a_leader_learns_members_from_another_member() {
        let dir = tempfile::tempdir().unwrap();
        let member = testing::transport().await;
        let caller = testing::transport().await;
        let raft = testing::single_leader(&dir.path().join("raft"), &member).await;
        // The state names only the caller.
        let me = record(NodeId(2), caller.id());
        let cluster = testing::create_cluster(&raft, me.clone()).await;
        member.serve(vec![(
            Protocol::Join,
            join::handler(raft.clone(), member.clone(), Arc::default()),
        )]);

        for is_lost in [false, true] {
            let begin = watch::channel(None).0;
            let others = [member.address()];
            hello(
                &caller,
                raft.generation(),
                &me,
                cluster,
                &others,
                &begin,
                is_lost,
            )
            .await
            .unwrap();
            assert!(begin.borrow().is_some(), "no positive answer arrived");
            assert_eq!(caller.access().is_member(&caller.id()), is_lost);
        }
        caller.close().await;
        member.close().await;
    }
}
