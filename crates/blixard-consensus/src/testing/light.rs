//! Light members, of which one process can have a thousand, for the benchmark `fleet`.
//!
//! The voters have the same work with them as with real members. Each has its own endpoint, joins as a direct learner,
//! and reports the VMs that it gets. Those whose source is a voter pull the whole log, and pass on the sightings of the
//! members below them. But no entry travels between two light members. They store and apply nothing, drop snapshots,
//! and cannot vote.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use blixard_core::{
    Actor, Change, Command, DiskId, EndpointId, NodeId, Observed, Outcome, Phase, VmId,
};
use blixard_runtime::clock;
use blixard_transport::{Protocol, Transport, handler};
use bytes::{Bytes, BytesMut};
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use crate::blocks::Received;
use crate::feed::messages::{Offer, Pull, Sighting};
use crate::feed::{SIGHTINGS_EVERY, tree};
use crate::wire::{
    Forwarded, KIND_APPEND, KIND_FEED, Request, decode, put_frame, read_bytes, read_frame,
};
use crate::wire_forms::{AppendAnswer, AppendRefusal};
use crate::{ANSWER_TIMEOUT, Batch, Environment, Group, Incoming, Link, Outgoing, Real, network};

/// Wait before a report is sent again, or a source is asked again.
const RETRY_WAIT: Duration = Duration::from_secs(1);

/// The light members of one cluster.
pub struct LightMembers {
    voters: BTreeMap<NodeId, EndpointId>,
    /// The source of each light member.
    sources: BTreeMap<NodeId, NodeId>,
    leader: AtomicU64,
    /// Index of the last entry that any of them has received. Only the first receiver decodes an entry.
    decoded: AtomicU64,
    /// Members that the leader has sent entries. A real member learns its place in the tree from those.
    reached: Mutex<BTreeSet<NodeId>>,
    /// Placements that each member has to report.
    placed: Mutex<BTreeMap<NodeId, mpsc::UnboundedSender<(VmId, u64)>>>,
}

impl LightMembers {
    /// Prepares members with these numbers for a cluster with these voters.
    pub fn new(voters: BTreeMap<NodeId, EndpointId>, numbers: Range<u64>) -> Arc<Self> {
        let voter_ids = BTreeSet::from_iter(voters.keys().copied());
        let light = numbers.map(NodeId);
        let all = voter_ids.iter().copied().chain(light.clone());
        let source_of = |node| {
            let members = all.clone().map(|member| (member, None));
            tree::sources(node, members, &voter_ids, Real::FEED_FAN_OUT)[0]
        };
        Arc::new(Self {
            sources: light.map(|node| (node, source_of(node))).collect(),
            voters,
            leader: AtomicU64::new(0),
            decoded: AtomicU64::new(0),
            reached: Mutex::default(),
            placed: Mutex::default(),
        })
    }

    /// Starts a member. Its transport must know the voters, and the caller has it admitted.
    pub fn start(
        self: &Arc<Self>,
        node: NodeId,
        transport: &Transport,
        documents: blixard_transport::Handler,
    ) {
        let (send, placed) = mpsc::unbounded_channel();
        self.placed.lock().insert(node, send);
        let members = self.clone();
        let serve = handler(move |connection| {
            let members = members.clone();
            async move {
                while let Ok((send, recv)) = connection.accept_bi().await {
                    tokio::spawn(members.clone().serve(node, Box::new(send), Box::new(recv)));
                }
            }
        });
        transport.serve(vec![
            (Protocol::Raft, serve),
            (Protocol::Documents, documents),
            // Voters ask for the clock. After a refused dial, they would search for a route through other members.
            (Protocol::Peer, handler(|_| async {})),
        ]);
        tokio::spawn(self.clone().report(node, transport.clone(), placed));
        if let Some(source) = self.voters.get(&self.sources[&node]) {
            tokio::spawn(self.clone().follow(node, transport.clone(), *source));
        }
    }

    async fn serve(
        self: Arc<Self>,
        node: NodeId,
        mut send: Outgoing,
        mut recv: Incoming,
    ) -> io::Result<()> {
        let kind = recv.read_u8().await?;
        let mut buffer = BytesMut::new();
        while let Some(frame) = read_frame::<Real>(&mut recv, &mut buffer).await? {
            let mut out = BytesMut::new();
            if kind == KIND_APPEND {
                let request = self.expand(&frame)?;
                let answer = self.append(&request);
                let result = answer.into_result::<Real>(request.prev_log_id, request.last_log_id());
                put_frame(&mut out, &result.map_err(AppendRefusal::of))?;
                self.reached.lock().insert(node);
            } else {
                match decode::<Request<Real>>(&frame)? {
                    Request::Append(request) => {
                        put_frame(&mut out, &Ok::<_, String>(self.append(&request)))?
                    }
                    Request::Snapshot(vote, _, len) => {
                        read_bytes(&mut recv, &mut buffer, len).await?;
                        put_frame(
                            &mut out,
                            &Ok::<_, String>(SnapshotResponse::<Group<Real>>::new(vote)),
                        )?;
                    }
                    _ => break,
                }
            }
            send.write_all(&out).await?;
        }
        Ok(())
    }

    /// Pulls the log from a voter. The voter refuses that while the cluster is small.
    async fn follow(self: Arc<Self>, node: NodeId, transport: Transport, source: EndpointId) {
        let is_below = |member: &NodeId| {
            let mut way =
                std::iter::successors(self.sources.get(member), |up| self.sources.get(up));
            way.any(|up| *up == node)
        };
        let below = Vec::from_iter(self.sources.keys().copied().filter(is_below));
        loop {
            tokio::time::sleep(RETRY_WAIT).await;
            if self.reached.lock().contains(&node) {
                // A lost stream is opened again.
                let _ = self.pull(&transport, source, &below).await;
            }
        }
    }

    async fn pull(
        &self,
        transport: &Transport,
        source: EndpointId,
        below: &[NodeId],
    ) -> io::Result<()> {
        let (mut send, mut recv) = Link::open(transport, source, KIND_FEED).await?;
        let mut buffer = BytesMut::new();
        let mut next_frame = async || -> io::Result<Bytes> {
            let frame = read_frame::<Real>(&mut recv, &mut buffer).await?;
            Ok(frame.ok_or(io::ErrorKind::UnexpectedEof)?)
        };
        let mut applied = self.decoded.load(Ordering::Relaxed);
        let mut sightings_due = Instant::now();
        loop {
            let mut sightings = Vec::new();
            if Instant::now() >= sightings_due {
                sightings_due = Instant::now() + SIGHTINGS_EVERY;
                sightings = self.sightings(below, applied);
            }
            let pull = Pull {
                next_index: applied + 1,
                applied,
                term: 0,
                sightings,
            };
            let mut out = BytesMut::new();
            put_frame(&mut out, &pull)?;
            send.write_all(&out).await?;

            let Ok(status) = decode::<Offer>(&next_frame().await?)? else {
                return Ok(());
            };
            if status.has_entries {
                let request = self.expand(&next_frame().await?)?;
                self.append(&request);
                applied = request.last_log_id().map_or(applied, |id| id.index);
            }
        }
    }

    fn sightings(&self, members: &[NodeId], applied: u64) -> Vec<Sighting> {
        let reached = self.reached.lock();
        let members = members.iter().filter(|node| reached.contains(node));
        let sighting = |node: &NodeId| Sighting {
            node: *node,
            age_ms: 0,
            applied,
        };
        members.map(sighting).collect()
    }

    /// Decodes a request. If another member has received its entries before, only the last compressed block is
    /// expanded, so the result lacks the earlier entries.
    fn expand(&self, frame: &[u8]) -> io::Result<AppendEntriesRequest<Group<Real>>> {
        let mut received = Received::decode(frame)?;
        received
            .blocks
            .drain(..received.blocks.len().saturating_sub(1));
        let request = received.expand()?;
        let is_new = request
            .entries
            .last()
            .is_some_and(|last| last.log_id.index > self.decoded.load(Ordering::Relaxed));
        if is_new {
            Received::decode(frame)?.expand()
        } else {
            Ok(request)
        }
    }

    fn append(&self, request: &AppendEntriesRequest<Group<Real>>) -> AppendAnswer {
        self.leader
            .store(request.vote.leader_id.voted_for, Ordering::Relaxed);
        if request
            .prev_log_id
            .is_some_and(|id| id.index > self.decoded.load(Ordering::Relaxed))
        {
            return AppendAnswer::Conflict;
        }
        for entry in &request.entries {
            if self
                .decoded
                .fetch_max(entry.log_id.index, Ordering::Relaxed)
                < entry.log_id.index
                && let EntryPayload::Normal(logged) = &entry.payload
            {
                for command in Batch::decode(&logged.0).unwrap().commands {
                    if let Change::PlaceVm { id, node, epoch } = command.change {
                        let placed = self.placed.lock();
                        placed[&node].send((id, epoch)).unwrap();
                    }
                }
            }
        }
        AppendAnswer::Success
    }

    /// Returns true if the leader has written a batch.
    async fn propose(&self, transport: &Transport, request: &Request<Real>) -> bool {
        let Some(leader) = self
            .voters
            .get(&NodeId(self.leader.load(Ordering::Relaxed)))
        else {
            return false;
        };
        let asking = network::ask(transport, *leader, request, Instant::now() + ANSWER_TIMEOUT);
        matches!(
            tokio::time::timeout(ANSWER_TIMEOUT, asking).await,
            Ok(Ok(Forwarded::<(u64, Vec<Outcome>)>::Done(_)))
        )
    }

    /// Reports the disk and the running guest of each VM, as an agent does.
    async fn report(
        self: Arc<Self>,
        node: NodeId,
        transport: Transport,
        mut placed: mpsc::UnboundedReceiver<(VmId, u64)>,
    ) {
        loop {
            let mut vms = Vec::new();
            placed.recv_many(&mut vms, 64).await;
            let reports = vms.iter().flat_map(|&(id, epoch)| {
                let observed = Observed {
                    epoch,
                    run: 1,
                    phase: Phase::Running,
                    since: clock::now(),
                    restarts: 0,
                };
                let disk = Change::ReportVmDisk {
                    disk: DiskId::of_vm(id),
                    node,
                    epoch,
                    present: true,
                };
                [disk, Change::ReportVm { id, node, observed }]
            });
            let command = |change| Command {
                request: None,
                at: clock::now(),
                by: Actor::Node(node),
                change,
            };
            let batch = Batch {
                commands: reports.map(command).collect(),
                stops_at_rejection: false,
            };
            let request = Request::ProposeBatch(batch.encode());
            while !self.propose(&transport, &request).await {
                tokio::time::sleep(RETRY_WAIT).await;
            }
        }
    }
}
