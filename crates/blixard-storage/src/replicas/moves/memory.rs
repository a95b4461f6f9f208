//! The new node of a live move: receives the guest's memory while it keeps the disks up to date, and then its last writes.

use std::io;
use std::time::{Duration, Instant};

use blixard_api::MoveActivity;
use blixard_core::{DiskId, Migration, RunHardware, VmId};
use blixard_hypervisor::{Departure, GuestDescription};
use blixard_repository::Progress;
use blixard_runtime::tasks;
use tokio_util::sync::CancellationToken;

use super::super::Replicas;
use super::super::pull::Session;
use super::super::wire::{PointInfo, Request};
use super::SILENCE_MAX;

/// Least time between two points while the memory is copied.
const POINT_EVERY: Duration = Duration::from_millis(500);
/// Time after which the rate of the link is known.
const MEASURED_AFTER: Duration = Duration::from_secs(3);
/// Time for which later passes over the memory may fail to get shorter.
const STAGNATION_MAX: Duration = Duration::from_secs(20);

/// Judges whether the copy of a guest's memory will end.
struct Convergence {
    begun: Instant,
    last: Departure,
    /// Least memory that a pass had left when it was first seen, and the last time at which that fell or the throttle rose.
    least_bytes: u64,
    improved_at: Instant,
}

impl Convergence {
    fn new(now: Instant) -> Self {
        Self {
            begun: now,
            last: Departure::default(),
            least_bytes: u64::MAX,
            improved_at: now,
        }
    }

    /// Returns a warning if the guest changes its memory faster than the link copies it. Fails when slowing the guest
    /// down has not helped.
    fn judge(&mut self, seen: Departure, now: Instant) -> io::Result<Option<String>> {
        let last = std::mem::replace(&mut self.last, seen);
        let elapsed = now - self.begun;
        let link = seen.sent_bytes as f64 / elapsed.as_secs_f64().max(0.001);
        let dirty = seen.dirty_bytes_per_s as f64;
        let rates = format!(
            "the guest changes {:.1} MiB/s of memory, and the link copies {:.1}",
            dirty / 1048576.0,
            link / 1048576.0
        );

        let is_new_pass = seen.pass > last.pass.max(1);
        if is_new_pass && seen.remaining_bytes < self.least_bytes / 10 * 9
            || seen.throttle_percent > last.throttle_percent
        {
            self.least_bytes = self.least_bytes.min(seen.remaining_bytes);
            self.improved_at = now;
        } else if is_new_pass && now - self.improved_at > STAGNATION_MAX {
            return Err(io::Error::other(format!(
                "the move does not converge: {rates}; try again later, or with --cold"
            )));
        }
        let is_too_fast = elapsed >= MEASURED_AFTER && (dirty > link || seen.throttle_percent > 0);
        Ok(is_too_fast
            .then(|| format!("the move may not converge: {rates}; the guest will be slowed down")))
    }
}

impl Replicas {
    /// Asks the old node for its guest, and checks that this host can continue it.
    pub(super) async fn describe_guest(
        &self,
        vm: VmId,
        migration: Migration,
    ) -> io::Result<GuestDescription> {
        let request = Request::Guest {
            vm,
            id: migration.id,
        };
        let me = self.inner.me;
        let (hardware, guest): (RunHardware, GuestDescription) =
            self.ask(migration.from.node, &request, SILENCE_MAX).await?;
        let checked = self
            .inner
            .raft
            .read(|state| Some(state.check_hardware(state.vms.get(&vm)?, &hardware, me)));
        checked
            .transpose()
            .map_err(|reason| io::Error::other(format!("node {me} {reason}")))?;
        Ok(guest)
    }

    /// Returns when this host's hypervisor has the whole guest, with the last point and the time at which it was paused.
    pub(super) async fn receive_guest(
        &self,
        vm: VmId,
        migration: Migration,
    ) -> io::Result<(Option<PointInfo>, Instant)> {
        let id = migration.id;
        let me = self.inner.me;
        let guest = self.describe_guest(vm, migration).await?;
        let launch = self
            .inner
            .agent
            .describe_arrival(vm, migration, guest.run)
            .await;
        let launch = launch.map_err(|error| io::Error::other(format!("{error:#}")))?;
        let driver = self.inner.files.driver.clone();
        let described = guest.clone();
        let start = move || {
            let received = driver.migrator().receive(&launch, &described);
            received.map_err(|error| {
                io::Error::other(format!(
                    "node {me} cannot start it: {:#}",
                    anyhow::Error::from(error)
                ))
            })
        };
        let hypervisor = self.with_locks(&[DiskId::of_vm(vm)], start).await?;

        let (peer, connection) = self.connect(migration.from.node).await?;
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let progress = Progress::new(move || {
            if cancel.is_cancelled() {
                Err(io::ErrorKind::Interrupted.into())
            } else {
                Ok(())
            }
        });
        let session = Session {
            link: self.link(peer, progress),
            connection,
        };
        let open = move || {
            session.ask::<()>(&Request::Memory {
                vm,
                id,
                guest: Box::new(guest),
            })
        };
        let ((), stream) = tasks::blocking(open).await??;
        let is_refused = async {
            tasks::blocking(move || super::blocks::unpack(stream, hypervisor))
                .await
                .is_ok_and(|fed| fed.is_err())
        };

        let loaded = || async {
            let loaded = self
                .with_migrator(move |migrator| migrator.await_loaded(&vm.to_string()))
                .await;
            loaded
                .map_err(|error| io::Error::other(format!("node {me} rejects the guest: {error}")))
        };
        let mut switched = std::pin::pin!(self.switch_over(vm, migration));
        let switched = tokio::select! {
            biased;
            true = is_refused => match loaded().await {
                // A hypervisor may close the stream as soon as it has all devices.
                Ok(()) => switched.await,
                Err(error) => Err(error),
            },
            switched = &mut switched => switched,
        }?;
        loaded().await.map(|()| switched)
    }

    /// Returns when the old node has sent all, and holds its guest.
    async fn switch_over(
        &self,
        vm: VmId,
        migration: Migration,
    ) -> io::Result<(Option<PointInfo>, Instant)> {
        let id = migration.id;
        let from = migration.from.node;
        self.show(vm, MoveActivity::Memory);
        let mut convergence = Convergence::new(Instant::now());
        let mut point_at = Instant::now();
        loop {
            let seen: Departure = self
                .ask(from, &Request::Departure { vm, id }, SILENCE_MAX)
                .await?;
            if seen.is_paused {
                break;
            }
            let warning = convergence.judge(seen, Instant::now())?;
            self.note_progress(vm, |progress| {
                progress.bytes_done = seen.total_bytes.saturating_sub(seen.remaining_bytes);
                progress.bytes_total = seen.total_bytes;
                progress.warning = warning.or(progress.warning.take());
            });
            if let Some(wanted) = self
                .wanted_for(vm)
                .filter(|_| point_at.elapsed() >= POINT_EVERY)
            {
                point_at = Instant::now();
                // The last point has all changes, or fails too.
                let _ = self.round(&wanted, point_at, &|_| ()).await;
            }
        }

        self.show(vm, MoveActivity::Switchover);
        let point = match self.wanted_for(vm) {
            Some(wanted) => Some(self.pull_changes(&wanted).await?),
            None => None,
        };
        let asked_at = Instant::now();
        let (paused_for, worked_for): (Duration, Duration) = self
            .ask(from, &Request::Complete { vm, id }, SILENCE_MAX)
            .await?;
        let way_back = asked_at.elapsed().saturating_sub(worked_for) / 2;
        Ok((
            point,
            Instant::now()
                .checked_sub(paused_for + way_back)
                .unwrap_or(asked_at),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a move that sends 10 MiB/s and begins a pass each second. Returns the seconds of its first warning and of
    /// its failure.
    fn verdicts(
        dirty_mib_per_s: u64,
        remaining_mib: impl Fn(u64) -> u64,
    ) -> (Option<u64>, Option<u64>) {
        let begun = Instant::now();
        let mut warned = None;
        let mut convergence = Convergence::new(begun);
        for second in 1..60 {
            let mut seen = Departure::default();
            seen.pass = second;
            seen.sent_bytes = second * (10 << 20);
            seen.remaining_bytes = remaining_mib(second) << 20;
            seen.dirty_bytes_per_s = dirty_mib_per_s << 20;
            match convergence.judge(seen, begun + Duration::from_secs(second)) {
                Ok(warning) => warned = warned.or(warning.map(|_| second)),
                Err(_) => return (warned, Some(second)),
            }
        }
        (warned, None)
    }

    #[test]
    fn a_move_whose_passes_get_no_shorter_is_given_up() {
        assert_eq!(verdicts(50, |_| 100), (Some(3), Some(23)));
        assert_eq!(
            verdicts(5, |second| (1 << 20) >> (second / 4)),
            (None, None)
        );
    }
}
