//! Light members, of which one process can have a thousand, for the benchmark `fleet`.
//!
//! The leader has the same work with them as with real learners: each has its own endpoint and connection, receives the
//! whole log, answers heartbeats, asks for a read index, and reports the VMs that it gets. But it stores and applies
//! nothing, drops snapshots, and cannot vote.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use blixard_core::{
    Actor, Change, Command, DiskId, EndpointId, NodeId, Observed, Outcome, Phase, VmId,
};
use blixard_runtime::clock;
use blixard_transport::{Protocol, Transport, handler};
use bytes::BytesMut;
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use crate::blocks::Received;
use crate::wire::{Forwarded, KIND_APPEND, Request, decode, put_frame, read_bytes, read_frame};
use crate::wire_forms::{AppendAnswer, AppendRefusal};
use crate::{ANSWER_TIMEOUT, Batch, Group, Incoming, Outgoing, Real, network};

/// Interval at which a real member asks for a read index, to learn whether it has a leader.
const CONTACT_EVERY: Duration = Duration::from_secs(10);
/// Wait before a report is sent again.
const RETRY_WAIT: Duration = Duration::from_secs(1);

/// The light members of one cluster.
pub struct LightMembers {
    voters: BTreeMap<NodeId, EndpointId>,
    leader: AtomicU64,
    /// Index of the last entry that any of them has received. Only the first receiver decodes an entry.
    decoded: AtomicU64,
    /// Placements that each member has to report.
    placed: Mutex<BTreeMap<NodeId, mpsc::UnboundedSender<(VmId, u64)>>>,
}

impl LightMembers {
    /// Prepares members for a cluster with these voters.
    pub fn new(voters: BTreeMap<NodeId, EndpointId>) -> Arc<Self> {
        Arc::new(Self {
            voters,
            leader: AtomicU64::new(0),
            decoded: AtomicU64::new(0),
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
                    tokio::spawn(members.clone().serve(Box::new(send), Box::new(recv)));
                }
            }
        });
        transport.serve(vec![
            (Protocol::Raft, serve),
            (Protocol::Documents, documents),
        ]);
        tokio::spawn(self.clone().report(node, transport.clone(), placed));
    }

    async fn serve(self: Arc<Self>, mut send: Outgoing, mut recv: Incoming) -> io::Result<()> {
        let kind = recv.read_u8().await?;
        let mut buffer = BytesMut::new();
        while let Some(frame) = read_frame::<Real>(&mut recv, &mut buffer).await? {
            let mut out = BytesMut::new();
            if kind == KIND_APPEND {
                let request = self.expand(&frame)?;
                let last = request
                    .entries
                    .last()
                    .map(|entry| entry.log_id)
                    .or(request.prev_log_id);
                let answer = self.append(&request);
                let result = answer.into_result::<Real>(request.prev_log_id, last);
                put_frame(&mut out, &result.map_err(AppendRefusal::of))?;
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

    async fn ask<T: serde::de::DeserializeOwned + Send>(
        &self,
        transport: &Transport,
        request: &Request<Real>,
    ) -> bool {
        let Some(leader) = self
            .voters
            .get(&NodeId(self.leader.load(Ordering::Relaxed)))
        else {
            return false;
        };
        let asking = network::ask(transport, *leader, request, Instant::now() + ANSWER_TIMEOUT);
        matches!(
            tokio::time::timeout(ANSWER_TIMEOUT, asking).await,
            Ok(Ok(Forwarded::<T>::Done(_)))
        )
    }

    /// Reports the disk and the running guest of each VM, as an agent does.
    async fn report(
        self: Arc<Self>,
        node: NodeId,
        transport: Transport,
        mut placed: mpsc::UnboundedReceiver<(VmId, u64)>,
    ) {
        let mut contact = tokio::time::interval(CONTACT_EVERY);
        loop {
            let mut vms = Vec::new();
            tokio::select! {
                biased;
                _ = contact.tick() => drop(self.ask::<u64>(&transport, &Request::ReadIndex).await),
                _ = placed.recv_many(&mut vms, 64) => {}
            }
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
            while !vms.is_empty() && !self.ask::<(u64, Vec<Outcome>)>(&transport, &request).await {
                tokio::time::sleep(RETRY_WAIT).await;
            }
        }
    }
}
