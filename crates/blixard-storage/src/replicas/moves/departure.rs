//! The old node of a move: answers the new one, cancels a move that it does not finish, and turns its disks into a replica.

use std::future::pending;
use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use blixard_api::TrashReason;
use blixard_core::{
    DiskId, EndpointId, Migration, MoveChange, NodeId, PointId, RunHardware, State, VmId,
};
use blixard_hypervisor::{Departure, GuestDescription, VmState};
use blixard_repository::Progress;
use blixard_runtime::tasks;
use blixard_transport::{RecvStream, SendStream};

use super::super::Replicas;
use super::super::flow::{Channels, Outgoing};
use super::super::wire::{self, PointInfo, Request};
use super::{ASK_EVERY, SILENCE_MAX, blocks, cancellation, lock};
use blixard_agent::login_authority;

/// Time for which this node may lag behind the one that asks.
const LAG_MAX: Duration = Duration::from_secs(10);
/// Time for which an answer waits for the pause of the guest, and the interval at which that is checked.
const ANSWER_AFTER: Duration = Duration::from_millis(250);
const POLL: Duration = Duration::from_millis(5);
/// Time in which the rest of a paused guest has to be sent, and the move to be committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Guest that is being sent. Dropping this ends the stream, even while the hypervisor waits for the link.
pub(super) struct Leaving {
    pub(super) id: PointId,
    stream: UnixStream,
    completing_since: Option<Instant>,
}

impl Drop for Leaving {
    fn drop(&mut self) {
        // The hypervisor may have closed it already.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

impl Replicas {
    /// Cancels a move whose new node is silent or slow. Never returns.
    pub(super) async fn watch_departure(&self, vm: VmId, migration: Migration) {
        let silent = async {
            let mut heard_at = Instant::now();
            while heard_at.elapsed() < SILENCE_MAX {
                tokio::time::sleep(ASK_EVERY).await;
                if self
                    .move_progress(vm, migration.to, SILENCE_MAX / 4)
                    .await
                    .is_ok()
                {
                    heard_at = Instant::now();
                }
            }
        };
        let late = async {
            let since = || {
                lock(&self.inner.sides.leaving)
                    .get(&vm)
                    .filter(|it| it.id == migration.id)?
                    .completing_since
            };
            while since().is_none_or(|since| since.elapsed() < COMMIT_TIMEOUT) {
                tokio::time::sleep(ANSWER_AFTER).await;
            }
        };
        let problem = tokio::select! { () = silent => "does not answer", () = late => "has not taken the paused guest in time" };

        // Unless the hypervisor has sent all, it then resumes the guest by itself, also without a majority.
        lock(&self.inner.sides.leaving).retain(|_, leaving| leaving.id != migration.id);
        // The cluster rejects this if the move is committed.
        let _ = self
            .take_step(
                vm,
                migration.id,
                cancellation(format!("node {} {problem}", migration.to)),
            )
            .await;
        pending().await
    }

    /// Checks that a guest of this node is moving live to the node that asks.
    async fn check_move(&self, vm: VmId, id: PointId, asking: NodeId) -> io::Result<()> {
        let is_known = |state: &State| {
            state.migration(vm, id).is_some()
                || state.moves.ended.get(&vm).is_some_and(|it| it.id == id)
        };
        // The check below fails if the time is over.
        let _ = tokio::time::timeout(LAG_MAX, self.until(is_known)).await;
        let holder = self.inner.agent.lease_holder();
        let check = |state: &State| {
            let own = self
                .own_move(state, vm)
                .filter(|it| it.id == id && it.is_live && it.to == asking);
            own.ok_or("the move has ended")
                .and_then(|_| state.check_handover(vm, holder))
        };
        self.inner.raft.read(check).map_err(io::Error::other)
    }

    /// Returns the hardware of a running guest of this node, and the round trip to each node that this one talks to.
    pub(in crate::replicas) async fn own_hardware(
        &self,
        vm: VmId,
    ) -> io::Result<(RunHardware, Vec<(NodeId, Duration)>)> {
        let (hardware, _) = self
            .with_migrator(move |migrator| migrator.describe(&vm.to_string()))
            .await?;
        let round_trips = self.inner.transport.round_trips();
        let of_nodes = |state: &State| {
            state
                .nodes
                .values()
                .filter_map(|node| Some((node.id, *round_trips.get(&node.endpoint)?)))
                .collect()
        };
        Ok((hardware, self.inner.raft.read(of_nodes)))
    }

    /// Asks the node of a VM for [`own_hardware`](Self::own_hardware).
    pub async fn hardware_at(
        &self,
        node: NodeId,
        vm: VmId,
    ) -> io::Result<(RunHardware, Vec<(NodeId, Duration)>)> {
        if node == self.inner.me {
            self.own_hardware(vm).await
        } else {
            self.ask(node, &Request::Hardware { vm }, LAG_MAX).await
        }
    }

    pub(in crate::replicas) async fn describe_for(
        &self,
        vm: VmId,
        id: PointId,
        asking: NodeId,
    ) -> io::Result<(RunHardware, GuestDescription)> {
        self.check_move(vm, id, asking).await?;
        self.with_migrator(move |migrator| migrator.describe(&vm.to_string()))
            .await
    }

    pub(in crate::replicas) async fn send_memory(
        &self,
        (vm, id, guest): (VmId, PointId, GuestDescription),
        (asking, peer): (NodeId, EndpointId),
        (mut send, recv, channels): (SendStream, RecvStream, Channels),
    ) -> io::Result<()> {
        // A task of its own keeps the lock until the hypervisor has answered, even if the connection ends.
        let replicas = self.clone();
        let begin = tokio::spawn(async move {
            let _locks = replicas.lock(&[DiskId::of_vm(vm)]).await;
            replicas.check_move(vm, id, asking).await?;
            let stream = replicas
                .with_migrator(move |migrator| migrator.send(&vm.to_string(), &guest))
                .await?;
            lock(&replicas.inner.sides.leaving).insert(
                vm,
                Leaving {
                    id,
                    stream: stream.try_clone()?,
                    completing_since: None,
                },
            );
            io::Result::Ok(Leaving {
                id,
                stream,
                completing_since: None,
            })
        });
        let begun = begin.await?;
        send.write_all(&wire::answer(begun.as_ref().map(drop))?)
            .await
            .map_err(wire::lost)?;

        let leaving = begun?;
        let outgoing = Outgoing::new(
            self.link(peer, Progress::new(|| Ok(()))),
            send,
            recv,
            channels,
        );
        tasks::blocking(move || blocks::pack(&leaving.stream, outgoing)).await?
    }

    /// Returns the progress of a guest as soon as it is paused, or after a moment.
    pub(in crate::replicas) async fn departure(
        &self,
        vm: VmId,
        id: PointId,
        asking: NodeId,
    ) -> io::Result<Departure> {
        self.check_move(vm, id, asking).await?;
        let deadline = Instant::now() + ANSWER_AFTER;
        self.with_migrator(move |migrator| {
            loop {
                let seen = migrator.departure(&vm.to_string())?;
                if seen.is_paused || Instant::now() >= deadline {
                    return Ok(seen);
                }
                std::thread::sleep(
                    POLL * if seen.remaining_bytes > (64 << 20) {
                        4
                    } else {
                        1
                    },
                );
            }
        })
        .await
    }

    /// Sends the rest of a paused guest. Returns the time for which it has been paused, and the time that this has taken.
    pub(in crate::replicas) async fn complete(
        &self,
        vm: VmId,
        id: PointId,
        asking: NodeId,
    ) -> io::Result<(Duration, Duration)> {
        let replicas = self.clone();
        let begun = Instant::now();
        let complete = tokio::spawn(async move {
            let _locks = replicas.lock(&[DiskId::of_vm(vm)]).await;
            replicas.check_move(vm, id, asking).await?;
            let noted = lock(&replicas.inner.sides.leaving)
                .get_mut(&vm)
                .filter(|it| it.id == id)
                .map(|it| it.completing_since = Some(begun));
            noted.ok_or_else(|| io::Error::other("the move has ended"))?;
            replicas
                .with_migrator(move |migrator| migrator.complete(&vm.to_string()))
                .await
        });
        Ok((complete.await??, begun.elapsed()))
    }

    /// Turns the files that a move has left into a replica, once the agent has ended their guest.
    pub(in crate::replicas) async fn vacate(&self, id: PointId) -> io::Result<()> {
        let Some(left) = self
            .inner
            .raft
            .read(|state| state.moves.departures.get(&id).cloned())
        else {
            return Ok(());
        };
        let replicas = self.clone();
        let own = DiskId::of_vm(left.vm);
        let mut locked = left.disks.clone();
        locked.extend((!left.disks.contains(&own)).then_some(own));

        let demote = move || {
            let inner = &replicas.inner;
            let name = left.vm.to_string();
            // An earlier try may have been reported while this one waited for the locks.
            if inner
                .raft
                .read(|state| !state.moves.departures.contains_key(&id))
            {
                return Ok(false);
            }
            let found = inner
                .files
                .driver
                .list()
                .map_err(io::Error::other)?
                .into_iter()
                .find(|it| it.vm == name);
            let found = found.filter(|found| found.epoch <= left.at.epoch);
            if found
                .as_ref()
                .is_some_and(|it| matches!(it.state, VmState::Starting | VmState::Running(_)))
            {
                return Ok(false);
            }

            let login = inner
                .raft
                .read(|state| login_authority::for_point(state, state.vms.get(&left.vm)?));
            // A disk that has come back is promoted only after this.
            let point = left.point.map(|(mark, at)| PointInfo {
                mark,
                at,
                version: None,
                login,
                asked_at: None,
            });
            for disk in left.disks.iter().rev() {
                if *disk != own || found.is_some() {
                    inner.files.demote(*disk, *disk == own, point)?;
                }
            }
            if found.is_some() && !left.disks.contains(&own) {
                inner
                    .files
                    .trash
                    .discard_vm(left.vm, TrashReason::Forgotten)?;
            }
            Ok(true)
        };
        if self.with_locks(&locked, demote).await? {
            // The duty is repeated until the state has this report.
            let _ = self.propose_move(MoveChange::Vacated(id)).await;
        }
        Ok(())
    }
}
