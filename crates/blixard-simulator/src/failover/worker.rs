//! A simulated node's side of the product's runner. It only carries out steps; `steps/` of the core chooses them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_consensus::runner::{Attempt, DiskLock, HeldLocks, Repeat, Runner};
use blixard_core::steps::{NodeStep, PlantedBug};
use blixard_core::{DiskId, NodeId, State, VmId};

use crate::fleet::HostState;
use crate::member::{Raft, Simulated};
use crate::world::{World, id, within};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The process of one node.
#[derive(Clone)]
pub(super) struct Worker {
    pub(super) world: Arc<World>,
    pub(super) raft: Raft,
    pub(super) runner: Runner<(), Simulated>,
    pub(super) number: u64,
}

/// Never returns.
pub(super) async fn run(world: Arc<World>, raft: Raft, number: u64) {
    let worker = Worker::new(world, raft, number);
    let runner = worker.runner.clone();
    worker.note_unfinished_migrations();
    worker.end_earlier_streams();

    let lister = worker.clone();
    let list = move |state: &State| {
        let me = lister.me();
        let mut steps = state.steps_of(me);
        lister.with_files(|host| steps.extend(host.followed.tasks(state, me)));
        steps.extend(lister.stream_steps(state));
        steps
    };
    let start = move |step, _| -> Attempt { Box::pin(worker.clone().attempt(step)) };
    runner.run(list, start).await;
}

impl Worker {
    fn new(world: Arc<World>, raft: Raft, number: u64) -> Self {
        Self {
            world,
            runner: Runner::new(raft.clone()),
            raft,
            number,
        }
    }

    async fn attempt(self, step: NodeStep) -> io::Result<Repeat> {
        match step {
            NodeStep::Disk(step) => self.attempt_disk_step(step).await,
            NodeStep::Moves(vm) => Ok(self.follow_migration(vm).await),
            NodeStep::Lossless(vm) => self.leave_ended_stream(vm).await,
            // Simulated disks have no stamps. The model of lost copies covers those.
            NodeStep::Stamp(_) => std::future::pending().await,
            other => panic!("no simulated client causes {other:?}"),
        }
    }

    pub(super) fn me(&self) -> NodeId {
        id(self.number)
    }

    pub(super) fn bug(&self) -> Option<PlantedBug> {
        self.world.planted?.in_steps()
    }

    pub(super) fn with_files<T>(&self, act: impl FnOnce(&mut HostState) -> T) -> T {
        self.world.with_fleet(|fleet| act(fleet.host(self.number)))
    }

    pub(super) async fn lock(&self, vm: VmId) -> HeldLocks {
        let subject = DiskLock::Folders(DiskId::of_vm(vm));
        self.runner.locks().take([subject]).await
    }

    pub(super) fn violation(&self, text: String) {
        let text = format!("host {} {text}", self.number);
        self.world.with_oracle(|oracle| oracle.violation(text));
    }

    /// Has another node answer a question from its own state, which may be outdated.
    pub(super) async fn ask<T: Send + 'static>(
        &self,
        node: NodeId,
        question: impl FnOnce(&World, &State) -> Result<T, &'static str> + Send + 'static,
    ) -> io::Result<T> {
        let answer = self.ask_worker(node, move |worker| async move {
            worker.raft.read(|state| question(&worker.world, state))
        });
        answer.await?.map_err(io::Error::other)
    }

    /// Has the process of another node do some work. That work shares no locks with the steps of its runner.
    pub(super) async fn ask_worker<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        node: NodeId,
        work: impl FnOnce(Self) -> F + Send,
    ) -> io::Result<T> {
        let world = self.world.clone();
        let work = move |raft| work(Self::new(world, raft, node.0));
        let answer = within(ANSWER_TIMEOUT, self.world.ask(self.number, node.0, work)).await;
        answer.map_err(|_| io::Error::other(format!("node {node} does not answer")))
    }

    pub(super) async fn answers(&self, node: NodeId) -> bool {
        self.ask(node, |_, _| Ok(())).await.is_ok()
    }
}
