//! Simulation of the reconcile loops of several nodes with a simple hypervisor, driven by a seed.
//!
//! The first phase has faults. Processes and hosts crash, hosts fail for good, replicas lag, and proposals are delayed,
//! reordered and lost. Launches and fetches fail, guests end by themselves and ignore requests to stop, and a user
//! gives arbitrary orders. At every moment, a vm runs on at most one host. Then the faults stop, and the cluster must
//! reach the state that the user requested. Only events and the times at which the agents planned to look again drive
//! this second phase.
//!
//! `BLIXARD_SEED=n` runs one seed alone.

mod host;

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{
    Actor, Change, Command, LocalImage, LocalVmState, NodeId, Power, RestartPolicy, SITE_LABEL,
    State, UnixMs, VmId, VmPhase, VmSpec,
};

use host::Host;

use crate::generator::{USER, image, manifest, prelude, spec, vm_id};
use crate::rng::Rng;

/// Seeds of the gate, and those of each round of a deep run.
const SEEDS: u64 = 300;
const SEEDS_PER_ROUND: u64 = 20;
const NODES: u8 = 4;
const VMS: u64 = 6;
const FAULTY_TICKS: u32 = 150;
/// Limit of events in the phase without faults. It is far above the need of any run, and makes the test report a run
/// that never settles.
const FAULTLESS_EVENTS_MAX: u32 = 5_000;

struct World {
    rng: Rng,
    now: u64,
    log: Vec<Command>,
    truth: State,
    hosts: BTreeMap<NodeId, Host>,
    /// Proposals in transit: time of arrival, sender and change.
    proposals: Vec<(u64, NodeId, Change)>,
    has_faults: bool,
    launches: u64,
    /// Number of VMs that have had each id.
    creations: BTreeMap<VmId, u32>,
    /// Nodes whose report on an earlier VM with an id has ended the deletion of a later one, before they knew of that.
    late_ends: BTreeSet<(VmId, NodeId)>,
}

impl World {
    fn new(seed: u64) -> Self {
        let hosts = (1..=u64::from(NODES))
            .map(NodeId)
            .map(|id| (id, Host::new(id)))
            .collect();
        let log = Vec::new();
        let proposals = Vec::new();
        let rng = Rng::new(seed);
        let mut world = Self {
            rng,
            now: 10_000,
            log,
            truth: State::default(),
            hosts,
            proposals,
            has_faults: true,
            launches: 0,
            creations: BTreeMap::new(),
            late_ends: BTreeSet::new(),
        };
        for command in prelude(NODES) {
            world.apply_command(command);
        }
        for id in 1..=u64::from(NODES) {
            let mut node = world.truth.nodes[&NodeId(id)].clone();
            node.labels.insert(
                SITE_LABEL.to_owned(),
                if id % 2 == 0 { "even" } else { "odd" }.to_owned(),
            );
            let by = Actor::Node(NodeId(id));
            let change = Change::UpdateNode(node);
            world.apply_command(Command {
                request: None,
                at: UnixMs(world.now),
                by,
                change,
            });
        }
        for index in 0..3 {
            let first = world.hosts.get_mut(&NodeId(1)).unwrap();
            first
                .images
                .insert(manifest(index).id(), LocalImage::Complete);
        }
        world
    }

    fn apply_command(&mut self, command: Command) {
        let outcome = self.truth.apply(&command);
        match (&command.change, outcome) {
            (Change::CreateVm { id, .. }, Ok(_)) => *self.creations.entry(*id).or_default() += 1,
            (Change::ForgetVm { id, node, .. }, Ok(_))
                if self.creations[id] > 1 && self.hosts[node].guests.contains_key(id) =>
            {
                self.late_ends.insert((*id, *node));
            }
            _ => {}
        }
        assert_eq!(self.truth.check(), Ok(()));
        self.log.push(command);
    }

    fn request_by_user(&mut self, change: Change) {
        let command = Command {
            request: None,
            at: UnixMs(self.now),
            by: Actor::Client(USER),
            change,
        };
        self.apply_command(command);
    }

    /// Makes a random request of a user.
    fn random_request(&mut self) {
        let id = vm_id(u8::try_from(self.rng.up_to(VMS)).unwrap());
        let timeout_ms = [0, 500, 10_000, 30_000][usize::try_from(self.rng.up_to(4)).unwrap()];
        let change = match self.rng.up_to(14) {
            0..4 => {
                let restart = match self.rng.up_to(3) {
                    0 => RestartPolicy::Never,
                    1 => RestartPolicy::Always,
                    _ => RestartPolicy::OnFailure {
                        limit: u32::try_from(self.rng.up_to(4)).unwrap(),
                    },
                };
                let pinned = NodeId(1 + self.rng.up_to(NODES.into()));
                let node = Some(pinned)
                    .filter(|pinned| self.truth.nodes.contains_key(pinned) && self.rng.one_in(4));
                let anti_affinity = self.rng.one_in(3).then(|| "apart".to_owned());
                let index = self.rng.below_three();
                let spec = VmSpec {
                    restart,
                    node,
                    anti_affinity,
                    memory_mib: 1024,
                    ..spec(index)
                };
                let name = format!("vm-{id}").parse().unwrap();
                Change::CreateVm {
                    id,
                    name,
                    spec,
                    start: !self.rng.one_in(4),
                }
            }
            4..7 => Change::StartVm(id),
            7..9 => Change::StopVm { id, timeout_ms },
            9..10 => Change::RestartVm { id, timeout_ms },
            10 => Change::DeleteImage(manifest(self.rng.below_three()).id()),
            11 => return self.import(),
            _ => Change::DeleteVm(id),
        };
        self.request_by_user(change);
    }

    /// Imports an image on a node that is up, as a user would.
    fn import(&mut self) {
        let index = self.rng.below_three();
        let holder = NodeId(1 + self.rng.up_to(NODES.into()));
        let image = image(index, index, [holder].into());
        let host = &self.hosts[&holder];
        let is_member = self.truth.nodes.contains_key(&holder);
        if host.is_up && is_member && !host.images.contains_key(&image.id) {
            let id = image.id;
            self.request_by_user(Change::AddImage(image));
            self.hosts
                .get_mut(&holder)
                .unwrap()
                .import(id, self.log.len());
        }
    }

    fn propose(&mut self, from: NodeId, changes: Vec<Change>) {
        for change in changes {
            if self.has_faults && self.rng.one_in(6) {
                let host = self.hosts.get_mut(&from).unwrap();
                host.in_flight.retain(|known| *known != change);
                continue;
            }
            let delay_ms = if self.has_faults {
                self.rng.up_to(8_000)
            } else {
                20
            };
            self.proposals.push((self.now + delay_ms, from, change));
        }
    }

    /// Acts as the leader: places waiting vms, and assigns copies and prefetches.
    fn lead(&mut self) {
        let reachable: BTreeSet<NodeId> = self
            .hosts
            .values()
            .filter(|host| host.is_up)
            .map(|host| host.id)
            .collect();
        let Some(leader) = reachable
            .iter()
            .copied()
            .find(|id| self.truth.nodes.contains_key(id))
        else {
            return;
        };
        let placed = self.truth.schedule(&reachable).into_iter();
        let placed = placed.map(|(id, node, epoch)| Change::PlaceVm { id, node, epoch });
        let wanted = self.truth.plan_copies(&reachable).into_iter();
        let wanted = wanted.map(|(image, node)| Change::WantCopy { image, node });
        let now = UnixMs(self.now);
        let ahead = self.truth.plan_prefetches(&reachable, now).into_iter();
        let ahead = ahead.map(|(image, node, reason)| Change::Prefetch {
            image,
            node,
            reason,
        });
        let ends = self.truth.plan_prefetch_ends(&reachable, now).into_iter();
        let ends = ends.map(|(image, node)| Change::EndPrefetch {
            image,
            node,
            is_refused: false,
        });
        let host = &self.hosts[&leader];
        let fresh: Vec<Change> = placed
            .chain(wanted)
            .chain(ahead)
            .chain(ends)
            .filter(|change| !host.in_flight.contains(change))
            .collect();
        self.hosts
            .get_mut(&leader)
            .unwrap()
            .in_flight
            .extend(fresh.iter().cloned());
        self.propose(leader, fresh);
    }

    fn deliver(&mut self) {
        let (mut due, later): (Vec<_>, Vec<_>) = std::mem::take(&mut self.proposals)
            .into_iter()
            .partition(|proposal| proposal.0 <= self.now);
        self.proposals = later;
        due.sort_by_key(|(at, ..)| *at);
        for (_, from, change) in due {
            let host = self.hosts.get_mut(&from).unwrap();
            host.in_flight.retain(|known| *known != change);
            host.has_changed = true;
            let command = Command {
                request: None,
                at: UnixMs(self.now),
                by: Actor::Node(from),
                change,
            };
            self.apply_command(command);
        }
    }

    fn inject_faults(&mut self) {
        let id = NodeId(1 + self.rng.up_to(NODES.into()));
        let chance = self.rng.up_to(12);
        let dies_for_good = self.hosts.values().filter(|host| !host.is_dead).count()
            == usize::from(NODES)
            && self.rng.one_in(20);
        let host = self.hosts.get_mut(&id).unwrap();
        match chance {
            0 if host.is_up => host.crash(true, self.now, &mut self.rng),
            1 if host.is_up => {
                host.crash(false, self.now, &mut self.rng);
                host.is_dead = dies_for_good;
            }
            2 if host.is_dead && self.truth.nodes.contains_key(&id) => {
                self.request_by_user(Change::RemoveNode {
                    node: id,
                    force: true,
                });
            }
            3..7 if !host.is_up && !host.is_dead => host.is_up = true,
            _ => {}
        }
    }

    /// Simulates one moment: everything that is due happens, then each running agent observes its host and acts.
    fn tick(&mut self) {
        self.deliver();
        self.lead();
        let ids: Vec<NodeId> = self.hosts.keys().copied().collect();
        for id in ids {
            let host = self.hosts.get_mut(&id).unwrap();
            host.advance(self.now, self.has_faults, &mut self.rng);
            if !host.is_up {
                continue;
            }
            let behind = self.log.len() - host.applied;
            let lag = if self.has_faults {
                usize::try_from(self.rng.up_to(1 + behind as u64)).unwrap()
            } else {
                0
            };
            host.follow(&self.log, self.log.len() - lag);
            let is_due = host.look_again_at.is_some_and(|at| at <= self.now);
            if !self.has_faults && !host.has_changed && !is_due {
                continue;
            }
            let alive = host
                .guests
                .values()
                .filter(|guest| guest.is_alive())
                .count();
            let proposals = host.act(&self.truth, self.now, &mut self.rng);
            let alive_now = host
                .guests
                .values()
                .filter(|guest| guest.is_alive())
                .count();
            self.launches += alive_now.saturating_sub(alive) as u64;
            self.propose(id, proposals);
        }
        self.check_single_host();
    }

    fn alive(&self) -> BTreeMap<VmId, Vec<NodeId>> {
        let mut alive: BTreeMap<VmId, Vec<NodeId>> = BTreeMap::new();
        for host in self.hosts.values() {
            for (id, _) in host.guests.iter().filter(|(_, guest)| guest.is_alive()) {
                alive.entry(*id).or_default().push(host.id);
            }
        }
        alive
    }

    fn check_single_host(&self) {
        for (vm, hosts) in self.alive() {
            assert!(hosts.len() < 2, "{vm} runs on {hosts:?}");
        }
    }

    fn run_with_faults(&mut self) {
        for _ in 0..FAULTY_TICKS {
            self.now += self.rng.up_to(1_500);
            if self.rng.one_in(4) {
                self.random_request();
            }
            self.inject_faults();
            self.tick();
        }
    }

    /// Runs from event to event until none is left.
    fn run_without_faults(&mut self) {
        self.has_faults = false;
        for host in self.hosts.values_mut().filter(|host| !host.is_dead) {
            host.is_up = true;
            host.has_changed = true;
        }
        for _ in 0..FAULTLESS_EVENTS_MAX {
            let before = self.log.len();
            self.tick();
            let hosts = self
                .hosts
                .values()
                .filter(|host| !host.is_dead)
                .filter_map(Host::next_event);
            let next = hosts
                .chain(self.proposals.iter().map(|proposal| proposal.0))
                .min();
            match next {
                Some(at) => self.now = self.now.max(at),
                None if self.log.len() == before => return,
                None => {}
            }
        }
        panic!("the cluster does not settle: {:?}", self.proposals);
    }

    fn run(&mut self) {
        self.run_with_faults();
        self.run_without_faults();
        // The user starts all vms again that should be on, because the restart policy may have given some up. After
        // that, no such vm may be down.
        for id in self.truth.vms.keys().copied().collect::<Vec<_>>() {
            if self.truth.vms[&id].desired.power == Power::On {
                self.request_by_user(Change::StartVm(id));
            }
        }
        self.run_without_faults();
        self.check_desired_state();
    }

    fn check_desired_state(&self) {
        let alive = self.alive();
        let up: BTreeSet<NodeId> = self
            .hosts
            .values()
            .filter(|host| host.is_up)
            .map(|host| host.id)
            .collect();
        for vm in self.truth.vms.values() {
            let on = alive.get(&vm.id).cloned().unwrap_or_default();
            let Some(placed) = vm.placement else {
                assert!(on.is_empty(), "{} runs without a placement", vm.name);
                assert!(
                    self.truth.schedule(&up).iter().all(|(id, ..)| *id != vm.id),
                    "{} was not placed",
                    vm.name
                );
                continue;
            };
            if !up.contains(&placed.node) {
                continue;
            }
            assert!(!vm.desired.deleting, "{} was not deleted", vm.name);
            let image_lost = self.truth.images[&vm.spec.image]
                .holders
                .iter()
                .all(|holder| !up.contains(holder));
            let observed = vm.observed.as_ref();
            match vm.desired.power {
                _ if image_lost => {}
                Power::On => {
                    assert_eq!(
                        on,
                        vec![placed.node],
                        "{} should run: {observed:?}",
                        vm.name
                    );
                    let guest = &self.hosts[&placed.node].guests[&vm.id].local;
                    assert_eq!((guest.run, guest.epoch), (vm.desired.run, placed.epoch));
                    assert!(matches!(
                        guest.state,
                        LocalVmState::Running {
                            stopping: false,
                            ..
                        }
                    ));
                    let seen = observed.unwrap();
                    assert_eq!(
                        (vm.phase(), seen.run, seen.restarts),
                        (VmPhase::Running, guest.run, guest.restarts)
                    );
                }
                Power::Off => {
                    assert_eq!(on, vec![], "{} should not run", vm.name);
                    assert_eq!(vm.phase(), VmPhase::Stopped, "{}: {observed:?}", vm.name);
                }
            }
        }
        for host in self.hosts.values().filter(|host| host.is_up) {
            for (id, guest) in &host.guests {
                // Such files stay until their node moves them to its trash, which these hosts do not have.
                if self.late_ends.contains(&(*id, host.id)) && !guest.is_alive() {
                    continue;
                }
                let placed = self.truth.vms.get(id).and_then(|vm| vm.placement);
                assert_eq!(
                    placed.map(|placed| placed.node),
                    Some(host.id),
                    "{id} has files on node {}",
                    host.id
                );
            }
            for (id, image) in &self.truth.images {
                let is_here = host.images.get(id) == Some(&LocalImage::Complete);
                assert_eq!(
                    image.holders.contains(&host.id),
                    is_here,
                    "image {} on node {}",
                    image.name,
                    host.id
                );
            }
            assert_eq!(host.replica.digest(), self.truth.digest());
        }
    }
}

#[test]
fn clusters_reach_the_desired_state_after_faults() {
    let number_in = |variable| Some(std::env::var(variable).ok()?.parse::<u64>().unwrap());
    let first = number_in("BLIXARD_E2E_SEED").unwrap_or(0);
    let count = number_in("BLIXARD_E2E_ROUNDS").map_or(SEEDS, |rounds| rounds * SEEDS_PER_ROUND);
    let seeds = number_in("BLIXARD_SEED").map_or(first..first + count, |seed| seed..seed + 1);
    let mut launches = 0;
    for seed in seeds.clone() {
        let ran = std::panic::catch_unwind(|| {
            let mut world = World::new(seed);
            world.run();
            world.launches
        });
        launches += ran.unwrap_or_else(|_| {
            panic!("seed {seed} failed: run it alone with BLIXARD_SEED={seed}")
        });
    }
    // Runs without launches would prove nothing.
    assert!(
        launches > (seeds.end - seeds.start) * 3,
        "only {launches} launches"
    );
}

#[test]
fn one_seed_gives_one_history() {
    let digest = |seed| {
        let mut world = World::new(seed);
        world.run();
        (world.truth.digest(), world.log.len(), world.now)
    };
    assert_eq!(digest(5), digest(5));
    assert_ne!(digest(5), digest(6));
}

#[test]
fn a_late_end_of_an_earlier_deletion_leaves_no_guest() {
    // With the second seed, a third VM gets the id, on another node.
    for seed in [1_798_885_135, 1_798_944_794] {
        let mut world = World::new(seed);
        world.run();
        assert!(!world.late_ends.is_empty(), "seed {seed}");
    }
}
