//! Answers the requests of other nodes about replicas, migrations and the trash. Only members get an answer.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_core::steps::NodeStep;
use blixard_core::{DiskId, DiskStep, EndpointId, NodeId};
use blixard_runtime::tasks;
use blixard_transport::Connection;
use tokio::task::JoinSet;

use crate::attachment;
use crate::context::Context;
use crate::migration::Departures;
use crate::queries::Queries;
use crate::replica::lossless::{self, Streams};
use crate::replica::{Receivers, source};
use crate::wire::flow::{AnswerStreams, Channels};
use crate::wire::{self, Asker, Request};

/// Time limit for receiving a request, which may have the hashes of a large disk.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) context: Arc<Context>,
    pub(crate) queries: Queries,
    pub(crate) receivers: Receivers,
    pub(crate) streams: Streams,
    pub(crate) departures: Departures,
}

impl Server {
    pub(crate) async fn serve(self, connection: Connection) {
        let peer = EndpointId(*connection.remote_id().as_bytes());
        let mut requests = JoinSet::new();
        let channels = Channels::default();
        while let Ok((send, recv)) = connection.accept_bi().await {
            while requests.try_join_next().is_some() {}
            let server = self.clone();
            let channels = channels.clone();
            let streams = AnswerStreams {
                send,
                recv,
                channels,
            };
            tasks::spawn_in(&mut requests, async move {
                if let Err(error) = server.answer(peer, streams).await {
                    tracing::debug!(peer = %peer.short(), %error, "a request for a replica has failed");
                }
            });
        }
    }

    async fn answer(&self, peer: EndpointId, mut streams: AnswerStreams) -> io::Result<()> {
        let Self {
            context,
            queries,
            receivers,
            departures,
            ..
        } = self;
        let request = wire::receive(&mut streams.recv);
        let request = tokio::time::timeout(REQUEST_TIMEOUT, request).await??;
        let node = context.raft.read(|state| Some(state.node_of(&peer)?.id));
        let node = node.ok_or_else(|| io::Error::other("the peer is not a member"))?;
        let asker = Asker { node, peer };
        let me = context.me;

        match request {
            Request::Status { group } => streams.begin(Ok(receivers.status(group).await)).await,
            Request::Confirm { group, news } => {
                let is_idle = receivers.note(group, node, news).await;
                // Earlier releases expect `null`.
                let answer = is_idle.map(|is_idle| is_idle.then_some(true));
                streams.begin(answer.as_ref()).await
            }
            Request::Idle { points } => {
                let unchanged = receivers.confirm_idle(node, points).await;
                streams.begin(unchanged.as_ref()).await
            }
            Request::Refresh { group } => {
                self.hurry_replica(group, node);
                streams.begin(Ok(())).await
            }
            Request::Channel { of, number } => {
                streams.channels.offer(of, number, streams.send);
                Ok(())
            }
            Request::Point { group, disks, held } => {
                let wanted = source::WantedPoint { group, disks, held };
                source::send_point(context, receivers, wanted, asker, streams).await
            }
            Request::Stream { group, disks } => {
                lossless::send_stream(&self.streams, receivers, group, disks, asker, streams).await
            }
            Request::Objects { vm, objects } => {
                source::send_objects(context, vm, objects, asker, streams).await
            }
            Request::SnapshotPart { vm, point, part } => {
                attachment::source::send_part(context, vm, point, part, asker, streams).await
            }

            Request::Hardware { vm } => {
                streams
                    .begin(queries.hardware_at(me, vm).await.as_ref())
                    .await
            }
            Request::Arrival { vm } => {
                let progress = queries.move_progress(vm, me, Duration::ZERO).await;
                streams.begin(progress.as_ref()).await
            }
            Request::Guest { vm, id } => {
                streams
                    .begin(departures.describe(vm, id, node).await.as_ref())
                    .await
            }
            Request::Memory { vm, id, guest } => {
                departures.send_memory(vm, id, *guest, asker, streams).await
            }
            Request::Departure { vm, id } => {
                streams
                    .begin(departures.progress(vm, id, node).await.as_ref())
                    .await
            }
            Request::Complete { vm, id } => {
                streams
                    .begin(departures.complete(vm, id, node).await.as_ref())
                    .await
            }

            Request::Trash {} => streams.begin(queries.trash_at(me).await.as_ref()).await,
            Request::ChooseEntry { entry } => {
                streams
                    .begin(queries.choose_at(me, entry).await.as_ref())
                    .await
            }
            Request::EmptyTrash { items } => {
                streams
                    .begin(queries.empty_at(me, items).await.as_ref())
                    .await
            }
            Request::Copies {} => streams.begin(queries.copies_at(me).await.as_ref()).await,
            Request::CopiesOf { disks } => {
                let copies = queries.copies_of_disks_at(me, disks).await;
                streams.begin(copies.as_ref()).await
            }
            Request::Handover {} => streams.begin(Ok(queries.is_handing_over(me).await)).await,
        }
    }

    /// Makes this node's replica fetch its next point now, if `asking` is the node that has the group.
    fn hurry_replica(&self, group: DiskId, asking: NodeId) {
        let context = &self.context;
        let source = context
            .raft
            .read(|state| state.replica_source(group, context.me));
        if source.is_some_and(|source| source.node == asking) {
            context
                .runner
                .hurry(NodeStep::Disk(DiskStep::Replicate(group)));
        }
    }
}
