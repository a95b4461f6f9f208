//! Carries out the product's steps of replicas. The content of a simulated disk is the mark of its point, and with an
//! RPO of zero its records. The mark is the true (virtual) time at which the point was read, so later points have higher
//! marks.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_consensus::runner::Repeat;
use blixard_core::steps::{
    CopyRound, CopyStep, DeletionFacts, DeletionStep, Demotion, OldFolder, OldGuest, PointInfo,
    PromotionFacts, ReplicaSource, SalvageFacts, SalvageStep,
};
use blixard_core::{
    Change, Consistency, CopyAge, DiskId, DiskStep, LocalVm, LocalVmState, MigrationChange, NodeId,
    Point, PointId, PointMark, State, StorageReport, VmId,
};

use super::worker::Worker;
use crate::fleet::{Copy, Records, true_ms};
use crate::runtime::{self, wall_clock};
use crate::world::{World, exited, within};

const POLL_EVERY: Duration = Duration::from_millis(500);
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// Asks a node for the point of its replica.
pub(super) async fn copy_age(
    world: Arc<World>,
    from: u64,
    node: NodeId,
    vm: VmId,
) -> Option<CopyAge> {
    let there = world.clone();
    let read = move |_| async move {
        let point = there.with_fleet(|fleet| fleet.host(node.0).files.point_of(vm))?;
        let age_ms = wall_clock().since_ms(point.asked_at.unwrap_or(point.at));
        let mut age = CopyAge::new(point.at, age_ms);
        age.stream = point.stream;
        Some(age)
    };
    within(ANSWER_TIMEOUT, world.ask(from, node.0, read))
        .await
        .ok()?
}

fn folder_of(world: &World, node: NodeId, vm: VmId) -> Option<OldFolder> {
    let found = world.with_host(node.0, |host| host.guests.vms.get(&vm).cloned())?;
    let guest = match found.state {
        LocalVmState::Running { .. } => OldGuest::Running,
        LocalVmState::Exited { at, clean, .. } => OldGuest::Ended {
            at,
            is_clean: clean,
        },
        _ => OldGuest::Unknown,
    };
    Some(OldFolder {
        epoch: found.epoch,
        guest,
    })
}

/// Reads a point on the node of a VM.
fn read_point(
    world: &World,
    state: &State,
    source: NodeId,
    vm: VmId,
    asking: NodeId,
) -> Result<(PointInfo, Records), &'static str> {
    let group = state.served_group(DiskId::of_vm(vm), source, asking);
    let group = group.ok_or("the node does not know of this replica")?;
    state
        .check_source(&group)
        .map_err(|_| "the disks are being changed")?;
    folder_of(world, source, vm).ok_or("the disk is missing")?;

    let mut point = PointInfo::new(PointMark(true_ms().to_be_bytes()), wall_clock());
    point.version = state.version_at_rest(&group);
    let records = world.with_fleet(|fleet| fleet.host(source.0).files.records.get(&vm).cloned());
    Ok((point, records.unwrap_or_default()))
}

impl Worker {
    pub(super) async fn attempt_disk_step(&self, step: DiskStep) -> io::Result<Repeat> {
        let report = match step {
            DiskStep::Replicate(disk) => return self.update(disk).await,
            DiskStep::Promote(disk) => self
                .promote(disk.owning_vm())
                .await?
                .map(|(report, _)| report),
            DiskStep::Delete(disk) => self.delete(disk).await,
            DiskStep::Salvage(id) => self.salvage(id).await?,
            DiskStep::Collect(id) => self.collect(id).await?,
            DiskStep::Vacate(id) => {
                self.vacate(id).await?;
                None
            }
            // No oracle judges the reports of a lag.
            DiskStep::Watch(_) => None,
            other => panic!("no simulated client causes {other:?}"),
        };
        if let Some(report) = report {
            self.runner.report(report).await;
        }
        Ok(Repeat::Later)
    }

    async fn update(&self, disk: DiskId) -> io::Result<Repeat> {
        let Some(source) = self
            .raft
            .read(|state| state.replica_source(disk, self.me()))
        else {
            return Ok(Repeat::After(POLL_EVERY));
        };
        let period = Duration::from_millis(source.period_ms());
        self.copy_once(source.clone()).await?;

        let vm = disk.owning_vm();
        if !self.raft.read(|state| state.wants_stream(vm, source.node)) {
            return Ok(Repeat::After(period));
        }
        // The VM's node sends no invitations here, so the replica asks often.
        self.follow(&source).await?;
        Ok(Repeat::After(2 * POLL_EVERY))
    }

    pub(super) async fn copy_once(&self, source: ReplicaSource) -> io::Result<Option<PointInfo>> {
        let vm = source.group.id.owning_vm();
        let copy =
            self.with_files(|host| host.files.replicas.get(&vm).copied().unwrap_or_default());
        if copy.has_lost_a_point() {
            self.violation("has lost a point that it had confirmed".to_owned());
        }
        self.take_copy_steps(CopyRound::new(self.me(), source, copy.point))
            .await
    }

    pub(super) async fn take_copy_steps(&self, round: CopyRound) -> io::Result<Option<PointInfo>> {
        let mut round = round.with_bug(self.bug());
        let vm = round.source().group.id.owning_vm();
        let source = round.source().node;
        let me = self.me();
        let mut unflushed = None;
        while let Some(step) = self
            .raft
            .read(|state| round.next(state))
            .map_err(io::Error::other)?
        {
            match step {
                CopyStep::Report(report) => _ = self.runner.report(report).await,
                CopyStep::Receive(_) => {
                    let locks = self.lock(vm).await;
                    let asked_at = Some(wall_clock());
                    let point = self.ask(source, move |world, state| {
                        read_point(world, state, source, vm, me)
                    });
                    let (point, records) = point.await?;
                    let point = PointInfo { asked_at, ..point };
                    self.with_files(|host| _ = host.files.replicas.entry(vm).or_default());
                    round.received(Some(point)).map_err(io::Error::other)?;
                    unflushed = Some((point, records, locks));
                }
                CopyStep::Flush => {
                    let (point, mut records, _locks) =
                        unflushed.take().expect("a flush follows its point");
                    runtime::sleep(self.world.rng.millis(1, 50)).await;
                    records.flush();
                    self.with_files(|host| {
                        host.files.records.insert(vm, records);
                        host.files.replicas.entry(vm).or_default().point = Some(point);
                    });
                }
                CopyStep::Confirm(point) => self.with_files(|host| {
                    if let Some(copy) = host.files.replicas.get_mut(&vm) {
                        copy.confirmed = Some(point.mark);
                    }
                }),
                // Simulated disks have no image below them, and their snapshots no content.
                CopyStep::AwaitImage | CopyStep::CopySnapshots => {}
                CopyStep::TakeVolume(_) => panic!("no simulated client creates a volume"),
            }
        }
        Ok(round.point())
    }

    pub(super) async fn promote(&self, vm: VmId) -> io::Result<Option<(StorageReport, PointMark)>> {
        let disk = DiskId::of_vm(vm);
        let Some(pending) = self
            .raft
            .read(|state| state.pending_promotion(disk, self.me()))
        else {
            return Ok(None);
        };
        let _locks = self.lock(vm).await;
        let facts = self.with_files(|host| PromotionFacts {
            disk,
            promoted: host.files.promoted.get(&pending.id).copied(),
            replica: host.files.point_of(vm),
        });
        let plan = pending.plan(&[facts]).map_err(|error| {
            self.violation(format!("has got vm {}, but lacks its point", vm.short()));
            io::Error::other(error)
        })?;
        if !plan.disks.is_empty() {
            self.make_disk(vm)?;
            self.with_files(|host| host.files.promoted.insert(pending.id, plan.point));
        }

        // The node may crash between the promotion and its report.
        runtime::sleep(self.world.rng.millis(1, 20)).await;
        let snapshots = self.raft.read(|state| {
            let snapshots = state.points_of(vm).snapshots.iter();
            snapshots.map(|snapshot| snapshot.point.id).collect()
        });
        let report = StorageReport::Promoted {
            id: pending.id,
            snapshots,
            login: None,
        };
        Ok(Some((report, plan.point.mark)))
    }

    /// Turns the folder of a replica into that of its VM.
    fn make_disk(&self, vm: VmId) -> io::Result<()> {
        self.check_no_guest(vm)?;
        let record = self.raft.read(|state| state.vms.get(&vm).cloned());
        let record = record.ok_or_else(|| io::Error::other("the VM was deleted"))?;
        let copy = self.with_files(|host| host.files.replicas.remove(&vm));
        if copy.is_some_and(|copy| copy.has_lost_a_point()) {
            self.violation(format!(
                "has got {}, but has lost its newest point",
                record.name
            ));
        }

        let state = if self.adopt_arriving_guest(vm) {
            LocalVmState::Running {
                stopping: false,
                since: wall_clock(),
            }
        } else {
            exited("it has not run here", true, wall_clock())
        };
        let found = LocalVm {
            epoch: record.epoch,
            run: record.desired.run,
            restarts: 0,
            state,
            for_ms: 0,
        };
        self.world
            .with_host(self.number, |host| host.guests.vms.insert(vm, found));
        let is_migration = self.raft.read(|state| state.moves.active.contains_key(&vm));
        self.world
            .with_oracle(|oracle| oracle.tally.failovers += u64::from(!is_migration));
        Ok(())
    }

    fn check_no_guest(&self, vm: VmId) -> io::Result<()> {
        match folder_of(&self.world, self.me(), vm) {
            Some(folder) if folder.guest == OldGuest::Running => Err(io::Error::other(
                "the guest of an earlier placement still runs",
            )),
            _ => Ok(()),
        }
    }

    async fn delete(&self, disk: DiskId) -> Option<StorageReport> {
        let vm = disk.owning_vm();
        let has_point = self.with_files(|host| host.files.point_of(vm).is_some());
        let mut facts = DeletionFacts {
            has_point,
            ..DeletionFacts::default()
        };
        let _locks = self.lock(vm).await;
        loop {
            match self
                .raft
                .read(|state| state.plan_deletion(disk, self.me(), facts))
            {
                DeletionStep::Wait => return None,
                DeletionStep::Keep(report) => return Some(report),
                DeletionStep::Ask(node) => facts.record(node, self.answers(node).await),
                DeletionStep::Discard { report, .. } => {
                    self.with_files(|host| host.files.replicas.remove(&vm));
                    let promotion = self
                        .raft
                        .read(|state| state.storage.promotions.get(&disk).copied());
                    if promotion.is_some_and(|promotion| promotion.node == self.me()) {
                        self.violation(format!("has deleted the newest disk of vm {}", vm.short()));
                    }
                    return Some(report);
                }
            }
        }
    }

    async fn salvage(&self, id: PointId) -> io::Result<Option<StorageReport>> {
        let Some(vm) = self
            .raft
            .read(|state| Some(state.storage.salvages.get(&id)?.vm))
        else {
            return Ok(None);
        };
        let _locks = self.lock(vm).await;
        let folder = folder_of(&self.world, self.me(), vm);
        loop {
            let facts = self.with_files(|host| SalvageFacts {
                snapshot: host.files.snapshots.get(&id).cloned(),
                folder,
                has_replica: host.files.replicas.contains_key(&vm),
                stamps: None,
                has_waited: true,
            });
            match self
                .raft
                .read(|state| state.plan_salvage(id, self.me(), &facts))
            {
                SalvageStep::Wait => return Ok(None),
                SalvageStep::GiveUp(report) => return Ok(Some(report)),
                SalvageStep::Save(at) => {
                    runtime::sleep(self.world.rng.millis(1, 500)).await;
                    let snapshot = Point::new(id, at.min(wall_clock()), Consistency::Crash);
                    self.with_files(|host| host.files.snapshots.insert(id, snapshot));
                }
                SalvageStep::Demote(demotion, report) => {
                    return self.demote(&demotion).map(|()| Some(report));
                }
            }
        }
    }

    async fn collect(&self, id: PointId) -> io::Result<Option<StorageReport>> {
        let Some(node) = self
            .raft
            .read(|state| Some(state.storage.salvages.get(&id)?.at.node))
        else {
            return Ok(None);
        };
        self.ask(node, |_, _| Ok(())).await?;
        Ok(Some(StorageReport::Collected(id)))
    }

    async fn vacate(&self, id: PointId) -> io::Result<()> {
        let Some(vm) = self
            .raft
            .read(|state| Some(state.moves.departures.get(&id)?.vm))
        else {
            return Ok(());
        };
        let locks = self.lock(vm).await;
        let folder = folder_of(&self.world, self.me(), vm);
        let Some(demotion) = self.raft.read(|state| state.plan_vacating(id, folder)) else {
            return Ok(());
        };
        self.demote(&demotion)?;
        drop(locks);
        self.runner
            .propose(Change::Move(MigrationChange::Vacated(id)))
            .await;
        Ok(())
    }

    fn demote(&self, demotion: &Demotion) -> io::Result<()> {
        let vm = demotion.vm;
        if demotion.disks.is_empty() && !demotion.discards_folder {
            return Ok(());
        }
        self.check_no_guest(vm)?;
        let folder = self
            .world
            .with_host(self.number, |host| host.guests.vms.remove(&vm));
        if folder.is_some() && !demotion.discards_folder {
            let copy = Copy {
                point: demotion.point,
                confirmed: None,
            };
            self.with_files(|host| host.files.replicas.insert(vm, copy));
        }
        Ok(())
    }
}
