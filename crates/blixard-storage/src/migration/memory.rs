//! The new node of a live migration: a hypervisor that gets the memory of a guest from the old node.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::steps::SILENCE_MS_MAX;
use blixard_core::{DiskId, Migration, RunHardware, VmId};
use blixard_hypervisor::GuestDescription;
use blixard_repository::Progress;
use blixard_runtime::tasks;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::blocks;
use crate::context::Context;
use crate::wire::Request;

pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_millis(SILENCE_MS_MAX);

/// Asks the old node for its guest, and checks that this host can continue it.
pub(super) async fn describe_guest(
    context: &Context,
    vm: VmId,
    migration: Migration,
) -> io::Result<GuestDescription> {
    let me = context.me;
    let request = Request::Guest {
        vm,
        id: migration.id.into(),
    };
    let answer = context
        .peers
        .ask_until_reached(migration.from.node, &request, ANSWER_TIMEOUT);
    let (hardware, guest): (RunHardware, GuestDescription) = answer.await?;

    let checked = context.raft.read(|state| {
        let vm = state.vms.get(&vm)?;
        Some(state.check_hardware(vm, &hardware, me))
    });
    if let Some(Err(reason)) = checked {
        return Err(io::Error::other(format!("node {me} {reason}")));
    }
    Ok(guest)
}

/// Guest whose memory is arriving. Dropping this ends the stream.
pub(super) struct IncomingGuest {
    context: Arc<Context>,
    vm: VmId,
    migration: Migration,
    /// Passes the stream to the hypervisor. Returns true if the hypervisor has stopped reading.
    feeding: Option<BoxFuture<'static, bool>>,
    _cancel_on_drop: DropGuard,
}

impl IncomingGuest {
    /// Starts the hypervisor, and has the old node send its guest.
    pub(super) async fn receive(
        context: &Arc<Context>,
        vm: VmId,
        migration: Migration,
    ) -> io::Result<Self> {
        let me = context.me;
        let guest = describe_guest(context, vm, migration).await?;
        let launch = context
            .agent
            .describe_arrival(vm, migration, guest.run)
            .await;
        let launch = launch.map_err(|error| io::Error::other(format!("{error:#}")))?;
        let described = guest.clone();
        let hypervisor = context
            .with_locks(&[DiskId::of_vm(vm)], move |context| {
                let started = context.driver.migrator().receive(&launch, &described);
                started.map_err(|error| {
                    let error = anyhow::Error::from(error);
                    io::Error::other(format!("node {me} cannot start it: {error:#}"))
                })
            })
            .await?;

        let cancel = CancellationToken::new();
        let cancel_on_drop = cancel.clone().drop_guard();
        let progress = Progress::new(move || {
            if cancel.is_cancelled() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            Ok(())
        });
        let session = context.peers.session(migration.from.node, progress).await?;
        let request = Request::Memory {
            vm,
            id: migration.id.into(),
            guest: Box::new(guest),
        };
        let ((), stream) = tasks::blocking(move || session.ask(&request)).await??;

        let feeding = async {
            let fed = tasks::blocking(move || blocks::unpack(stream, hypervisor)).await;
            matches!(fed, Ok(Err(_)))
        };
        Ok(Self {
            context: context.clone(),
            vm,
            migration,
            feeding: Some(feeding.boxed()),
            _cancel_on_drop: cancel_on_drop,
        })
    }

    /// Does some work while the memory arrives. Fails as soon as the hypervisor rejects the guest.
    pub(super) async fn during<T>(
        &mut self,
        work: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let mut work = std::pin::pin!(work);
        if let Some(feeding) = &mut self.feeding {
            let has_stopped_reading = tokio::select! {
                biased;
                has_stopped_reading = feeding => has_stopped_reading,
                result = &mut work => return result,
            };
            self.feeding = None;
            // A hypervisor stops reading when it rejects the guest, but also when it has loaded the state of all
            // devices. `await_loaded` fails only in the first case.
            if has_stopped_reading {
                self.await_loaded().await?;
            }
        }
        work.await
    }

    /// Asks the old node to send the rest of the guest and to keep its own guest paused. Returns the estimated time at
    /// which the guest was paused.
    pub(super) async fn complete(&mut self) -> io::Result<Instant> {
        let context = self.context.clone();
        let request = Request::Complete {
            vm: self.vm,
            id: self.migration.id.into(),
        };
        let asked_at = Instant::now();
        let answer = context
            .peers
            .ask(self.migration.from.node, &request, ANSWER_TIMEOUT);
        let (paused_for, worked_for): (Duration, Duration) = self.during(answer).await?;

        // The pause has also lasted while the answer was on its way, which is about half of the round trip.
        let way_back = asked_at.elapsed().saturating_sub(worked_for) / 2;
        let paused_at = Instant::now().checked_sub(paused_for + way_back);

        self.await_loaded().await?;
        Ok(paused_at.unwrap_or(asked_at))
    }

    async fn await_loaded(&mut self) -> io::Result<()> {
        let me = self.context.me;
        let name = self.vm.to_string();
        let loaded = self
            .context
            .with_migrator(move |migrator| migrator.await_loaded(&name));
        loaded
            .await
            .map_err(|error| io::Error::other(format!("node {me} rejects the guest: {error}")))
    }
}
