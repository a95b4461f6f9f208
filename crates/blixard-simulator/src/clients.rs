//! Clients of the cluster: some write and read registers, one manages VMs, one proposes invalid placements, and an
//! operator adds and removes nodes.
//!
//! A register is a number in the replicated state. It is stored as the name of a `Client` record, so `GrantClient`
//! writes it, and the record's key identifies it.

use std::sync::Arc;
use std::time::Duration;

use blixard_core::{
    Actor, Change, Client, ClientRole, Command, ConsensusError, ContentHash, DefineVm, EndpointId,
    FeatureLevel, Mebibytes, Outcome, RequestId, RequestKey, RestartPolicy, Settings, UnixMs,
    VmDefinition, VmId, VmName,
};

use super::executor;
use super::member::Raft;
use super::node::{self, OUTSIDE, StartMode, USER, image};
use super::oracle::number_of;
use super::planted::Planted;
use super::world::{NoAnswer, World, id, within};
use super::{agent, chaos};

/// Longest wait for an answer. Clients with an even number wait until the node itself gives up, the others less.
const TIMEOUTS: [Duration; 2] = [Duration::from_secs(12), Duration::from_secs(4)];
/// Largest number of VMs at a time.
const VMS_MAX: usize = 16;

/// Result of a write, as the client sees it.
pub(crate) enum Written {
    Done(Outcome),
    /// The write did not take effect, and never will.
    Not,
    Unknown,
}

/// Sends a command through a node.
pub(crate) async fn write(
    world: &Arc<World>,
    from: u64,
    through: u64,
    command: Command,
) -> Written {
    let drops_forwards = world.is_planted(Planted::DroppedForward);
    let reports_failures_as_done = world.is_planted(Planted::FailureIsDone);
    let asking = world.ask(from, through, move |raft: Raft| async move {
        if drops_forwards && !raft.view().is_leader() {
            return Ok(Ok(blixard_core::Answer::Done));
        }
        match raft.propose(&command).await {
            Err(_) if reports_failures_as_done => Ok(Ok(blixard_core::Answer::Done)),
            outcome => outcome,
        }
    });
    match within(TIMEOUTS[usize::from(from % 2 == 1)], asking).await {
        Ok(Ok(outcome)) => Written::Done(outcome),
        Ok(Err(ConsensusError::NoLeader { .. })) | Err(NoAnswer::NotSent) => Written::Not,
        Ok(Err(_)) | Err(NoAnswer::Lost) => Written::Unknown,
    }
}

/// Returns the hosts that have a node, which may be down or already removed.
fn nodes(world: &World) -> Vec<u64> {
    let is_set_up =
        |number: &u64| world.with_host(*number, |host| host.running.is_some() || host.is_member);
    world.numbers().into_iter().filter(is_set_up).collect()
}

pub(crate) fn any_node(world: &World) -> u64 {
    world.rng.pick(&nodes(world)).copied().unwrap_or(1)
}

fn request(world: &World) -> Option<RequestKey> {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&world.rng.between(0, u64::MAX - 1).to_le_bytes());
    bytes[8..].copy_from_slice(&world.rng.between(0, u64::MAX - 1).to_le_bytes());
    // The simulator repeats a request only with the same command, so the content hash can be constant.
    Some(RequestKey {
        id: RequestId(bytes),
        content: ContentHash([0; 16]),
    })
}

/// Builds a command of the client. In the product the node sets the time; here its value does not matter.
pub(crate) fn client_command(world: &World, change: Change) -> Command {
    Command {
        request: request(world),
        at: UnixMs(1_800_000_000_000),
        by: Actor::Client(USER),
        change,
    }
}

/// Writes rising numbers to the client's own registers, and reads the registers of all clients.
pub(crate) async fn registers(world: Arc<World>, client: u8) {
    let from = OUTSIDE + u64::from(client);
    // Number of registers that this client has given up. It makes the key of the next register unique.
    let mut used: u16 = 0;
    let mut register = EndpointId([client; 32]);
    let mut number = 0;
    let mut last: Option<Command> = None;
    while !world.faults_ended() {
        executor::sleep(world.rng.millis(5, 80)).await;
        if world.rng.percent(45) {
            read(&world, from).await;
            continue;
        }
        let node = any_node(&world);
        let was_removed =
            world.with_oracle(|oracle| oracle.was_removed(world.with_host(node, |host| host.key)));
        if let Some(again) = last.take_if(|_| world.rng.percent(10)) {
            // Sends an old request again. It must change nothing, and its answer does not matter.
            drop(write(&world, from, node, again).await);
            continue;
        }
        number += 1;
        let name = number.to_string();
        let holder = Client {
            key: register,
            name,
            added_at: UnixMs(0),
            role: ClientRole::Viewer,
        };
        let change = Change::GrantClient(holder);
        let command = client_command(&world, change);
        world.with_oracle(|oracle| {
            oracle.write_begins(register, number);
            if was_removed {
                oracle.write_to_removed_node(register, number, node);
            }
        });
        let written = write(&world, from, node, command.clone()).await;
        let mut is_lost = false;
        world.with_oracle(|oracle| match written {
            Written::Done(Ok(_)) => {
                oracle.note(&format!("{} is {number} through {node}", register.short()));
                oracle.write_acknowledged(register, number);
                last = Some(command);
            }
            Written::Done(Err(rejection)) => {
                oracle.violation(format!("a valid write was rejected: {rejection}"))
            }
            Written::Not => oracle.write_failed(register, number),
            Written::Unknown => {
                oracle.tally.unknown += 1;
                is_lost = true;
            }
        });
        if world.rng.percent(1) && last.is_some() && !world.faults_ended() && world.rng.percent(40)
        {
            // Acknowledged writes must survive a power loss, so they may not depend on unflushed data.
            chaos::blackout(&world);
        }
        if is_lost {
            // The lost write may still take effect at any time, so the client never uses this register again.
            used += 1;
            let [high, low] = used.to_be_bytes();
            let mut bytes = [client; 32];
            bytes[30..].copy_from_slice(&[high, low]);
            register = EndpointId(bytes);
            number = 0;
            last = None;
        }
    }
}

async fn read(world: &Arc<World>, from: u64) {
    let Some(register) = world
        .rng
        .pick(&world.with_oracle(|oracle| oracle.registers()))
        .copied()
    else {
        return;
    };
    let node = any_node(world);
    let was_removed =
        world.with_oracle(|oracle| oracle.was_removed(world.with_host(node, |host| host.key)));
    let floor = world.with_oracle(|oracle| oracle.floor(register));
    let is_stale = world.is_planted(Planted::StaleRead);
    let asking = world.ask(from, node, move |raft: Raft| async move {
        if !is_stale {
            raft.barrier().await?;
        }
        Ok::<_, ConsensusError>(raft.read(|state| number_of(state, register)))
    });
    if let Ok(Ok(seen)) = within(TIMEOUTS[usize::from(from % 2 == 1)], asking).await {
        world.with_oracle(|oracle| {
            oracle.read(node, register, floor, seen);
            if was_removed && !is_stale {
                oracle.violation(format!(
                    "node {node} was removed, but answered a linearizable read"
                ));
            }
        });
    }
}

fn definition(world: &World, name: VmName) -> VmDefinition {
    let mut definition = VmDefinition::new(name, image().name);
    // Only a few VMs fit on a node, so that some wait for capacity.
    definition.memory = Mebibytes(world.rng.between(1, 3) * 1024);
    definition.set_disk_size(Mebibytes(1024));
    definition.restart = RestartPolicy::Always;
    definition
}

/// Returns the definition of a VM from the state of a random node. Returns `None` if that node is down, does not know
/// the VM, or is below feature level 3, which changes of a definition need.
pub(crate) fn known_definition(world: &World, vm: VmId) -> Option<VmDefinition> {
    let (raft, _) = world.raft_of(any_node(world))?;
    raft.read(|state| {
        if state.level < FeatureLevel::THIRD {
            return None;
        }
        let vm = state.vms.get(&vm)?;
        Some(state.definition(vm).into_owned())
    })
}

/// Creates, starts, stops, restarts, resizes and deletes VMs.
pub(crate) async fn vms(world: Arc<World>) {
    let from = OUTSIDE + 100;
    let mut vms: Vec<VmId> = Vec::new();
    let mut count: u64 = 0;
    while !world.faults_ended() {
        executor::sleep(world.rng.millis(100, 900)).await;
        let change = match world.rng.pick(&vms).copied() {
            Some(vm) if vms.len() >= VMS_MAX || world.rng.percent(60) => {
                match world.rng.between(0, 4) {
                    0 => Change::StopVm {
                        id: vm,
                        timeout_ms: 2_000,
                    },
                    1 => Change::StartVm(vm),
                    2 => Change::RestartVm {
                        id: vm,
                        timeout_ms: 2_000,
                    },
                    3 => {
                        let Some(definition) = known_definition(&world, vm) else {
                            continue;
                        };
                        let mut change = DefineVm::change(vm, definition);
                        change.revision = Some(change.definition.revision());
                        change.definition.memory = Mebibytes(world.rng.between(1, 3) * 1024);
                        Change::DefineVm(Box::new(change))
                    }
                    _ => {
                        vms.retain(|other| *other != vm);
                        match known_definition(&world, vm) {
                            Some(definition) => Change::DeleteVmAt {
                                id: vm,
                                revision: definition.revision(),
                            },
                            None => Change::DeleteVm(vm),
                        }
                    }
                }
            }
            _ => {
                count += 1;
                let mut bytes = [0xF0; 16];
                bytes[..8].copy_from_slice(&count.to_be_bytes());
                let name = format!("vm-{count}").parse().expect("a vm name");
                let mut create = DefineVm::create(VmId(bytes), definition(&world, name));
                create.start = true;
                // As in the product, the feature level that a node knows decides the kind of the command.
                let Some((raft, _)) = world.raft_of(any_node(&world)) else {
                    continue;
                };
                let Ok(change) = raft.read(|state| state.change_for(create)) else {
                    continue;
                };
                vms.push(VmId(bytes));
                change
            }
        };
        let command = client_command(&world, change);
        // Rejections are allowed: the VM may have been deleted, or the command that creates it may have been lost.
        drop(write(&world, from, any_node(&world), command).await);
    }
}

/// Proposes placements that no scheduler would make. Applying them must reject the invalid ones.
pub(crate) async fn invalid_placements(world: Arc<World>) {
    let from = OUTSIDE + 101;
    while !world.faults_ended() {
        executor::sleep(world.rng.millis(300, 1500)).await;
        let node = any_node(&world);
        let Some((raft, _)) = world.raft_of(node) else {
            continue;
        };
        let mut vms: Vec<(VmId, u64)> =
            raft.read(|state| state.vms.values().map(|vm| (vm.id, vm.epoch)).collect());
        if world.rng.percent(60) {
            // A wrong decision can only place VMs that still wait for a node.
            vms = raft.read(|state| {
                let waiting = state.vms.values().filter(|vm| vm.placement.is_none());
                waiting.map(|vm| (vm.id, vm.epoch)).collect()
            });
        }
        let Some((vm, epoch)) = world.rng.pick(&vms).copied() else {
            continue;
        };
        let epoch = epoch
            + *world
                .rng
                .pick(&[0, 1, 1, 1, 2])
                .expect("the list has members");
        let by = Actor::Node(id(any_node(&world)));
        let change = Change::PlaceVm {
            id: vm,
            node: id(any_node(&world)),
            epoch,
        };
        drop(
            write(
                &world,
                from,
                node,
                Command {
                    request: None,
                    at: UnixMs(0),
                    by,
                    change,
                },
            )
            .await,
        );
    }
}

/// Adds nodes, removes them, and changes the number of voters.
pub(crate) async fn operator(world: Arc<World>, members_min: usize) {
    let from = OUTSIDE + 102;
    while !world.faults_ended() {
        executor::sleep(world.rng.millis(2_000, 8_000)).await;
        let (members, others): (Vec<u64>, Vec<u64>) = world
            .numbers()
            .into_iter()
            .partition(|number| world.with_host(*number, |host| host.is_member));
        match world.rng.between(0, 3) {
            0 | 1 => {
                let joining =
                    |number: &u64| world.with_host(*number, |host| host.running.is_none());
                let free: Vec<u64> = others.into_iter().filter(joining).collect();
                if let Some(number) = world.rng.pick(&free).copied() {
                    reinstall(&world, number);
                    node::start(&world, number, StartMode::Join);
                }
            }
            2 if members.len() > members_min => {
                let Some(number) = world.rng.pick(&members).copied() else {
                    continue;
                };
                remove(&world, from, number).await;
            }
            _ => {
                let voters = *world.rng.pick(&[1, 3, 3, 5]).expect("the list has members");
                let settings = Settings { voters, copies: 2 };
                drop(
                    write(
                        &world,
                        from,
                        any_node(&world),
                        client_command(&world, Change::ChangeSettings(settings)),
                    )
                    .await,
                );
            }
        }
    }
}

/// Sets up a new node on a host, with an empty disk and a new key.
fn reinstall(world: &World, number: u64) {
    agent::wipe(world, number);
    world.with_host(number, |host| {
        host.setups = host.setups.wrapping_add(1);
        host.key.0[8] = host.setups;
        host.hardware.disk.wipe();
    });
}

async fn remove(world: &Arc<World>, from: u64, number: u64) {
    let force = world.rng.percent(50);
    if force {
        // The cluster gives up the node's VMs, and its guests end only when the node learns of that. Without leases,
        // guests of a VM may run twice until then.
        world.with_oracle(|oracle| oracle.removed_by_force(number));
    }
    let command = client_command(
        world,
        Change::RemoveNode {
            node: id(number),
            force,
        },
    );
    let Written::Done(Ok(_)) = write(world, from, any_node(world), command).await else {
        return;
    };
    let key = world.with_host(number, |host| {
        host.is_member = false;
        host.key
    });
    world.with_oracle(|oracle| {
        oracle.tally.removals += 1;
        oracle.note(&format!("node {number} was removed"));
    });
    let world = world.clone();
    drop(executor::spawn(async move {
        // The node's process may learn of its removal late, and then still sends requests. Its guests end with it.
        let learns_soon = world.rng.percent(50);
        let mut node_removed = false;
        for _ in 0..200 {
            executor::sleep(Duration::from_millis(100)).await;
            let mut others = nodes(&world).into_iter().filter(|other| *other != number);
            let knows_removal = |raft: &Raft| {
                raft.read(|state| state.removed.contains(&key)) && !raft.members().contains(&key)
            };
            node_removed = others.all(|other| {
                world
                    .raft_of(other)
                    .is_some_and(|(raft, _)| knows_removal(&raft))
            });
            if node_removed {
                break;
            }
        }
        if node_removed {
            world.with_oracle(|oracle| oracle.node_removed(key));
        }
        executor::sleep(if learns_soon {
            Duration::from_millis(10)
        } else {
            world.rng.millis(2_000, 15_000)
        })
        .await;
        node::crash(&world, number, true);
        agent::wipe(&world, number);
    }));
}
