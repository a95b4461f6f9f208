//! The replica of a VM with an RPO of zero. It stands in for the product's follower, which needs files and threads, and
//! takes the same steps in the same order.

use std::convert::Infallible;
use std::io;

use blixard_core::steps::ReplicaSource;
use blixard_core::stream::EntryKind;
use blixard_core::{NodeId, StreamId, VmId};

use super::streams::{Pull, split};
use super::worker::Worker;
use crate::planted::Planted;
use crate::runtime;

impl Worker {
    /// Asks the node of a VM for a stream, and follows that stream to its end.
    pub(super) async fn follow(&self, source: &ReplicaSource) -> io::Result<()> {
        let vm = source.group.id.owning_vm();
        let me = self.me();
        let opened = self.ask_worker(source.node, move |worker| worker.open_stream(vm, me));
        let Some(stream) = opened.await? else {
            return Ok(());
        };

        // With the planted bug, the replica continues from its last point, which is older than the stream.
        if !self.world.is_planted(Planted::StreamAfterPoint) {
            self.copy_once(source.clone()).await?;
        }
        let _locks = self.lock(vm).await;
        let Err(_) = self.store(source.node, vm, stream).await;
        Ok(())
    }

    /// Pulls entries, flushes them and confirms them. They count from the first checkpoint on.
    async fn store(&self, source: NodeId, vm: VmId, stream: StreamId) -> io::Result<Infallible> {
        let mut pull = Pull {
            vm,
            stream,
            confirmed: 0,
            wants_checkpoint: true,
        };
        let mut unflushed: Vec<Vec<u8>> = Vec::new();
        let mut counts = false;
        loop {
            let pulled = self.ask_worker(
                source,
                move |worker| async move { worker.answer_pull(pull) },
            );
            let entries = pulled
                .await?
                .ok_or_else(|| io::Error::other("the stream has ended"))?;
            counts |= entries
                .iter()
                .any(|entry| split(entry).0.kind == EntryKind::Marker);
            pull.wants_checkpoint = false;
            pull.confirmed += entries.len() as u64;

            runtime::sleep(self.world.rng.millis(10, 80)).await;
            // With the planted bug, these entries are flushed only after the request that confirms them.
            let mut late = entries;
            if !self.world.is_planted(Planted::StreamConfirmedBeforeFlush) {
                unflushed.append(&mut late);
            }
            if counts {
                self.flush_entries(vm, stream, &std::mem::take(&mut unflushed))?;
            }
            unflushed.append(&mut late);
        }
    }

    fn flush_entries(&self, vm: VmId, stream: StreamId, entries: &[Vec<u8>]) -> io::Result<()> {
        self.with_files(|host| {
            let copy = host.files.replicas.get_mut(&vm);
            let point = copy.and_then(|copy| copy.point.as_mut());
            let point = point.ok_or_else(|| io::Error::other("the replica has lost its point"))?;
            point.stream = Some(stream);

            let records = host.files.records.entry(vm).or_default();
            for (entry, content) in entries.iter().map(|entry| split(entry)) {
                if entry.kind == EntryKind::Write {
                    records.write(entry.offset, content);
                }
            }
            records.flush();
            Ok(())
        })
    }
}
