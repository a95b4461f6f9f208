//! Tests of apply by example: the answer to each command, and its effect on the state.
//!
//! Long because it is a list of independent cases.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{
    Actor, Answer, Change, Client, ClientRole, ClusterId, Command, ContentHash, DeviceChange,
    EndpointId, NodeId, Observed, Outcome, Phase, PoolChange, Power, RefusalClass, Rejection,
    RequestId, RequestKey, SecretHash, Seed, Settings, State, Token, TokenId, UnixMs, VmId, VmSpec,
    limits,
};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;

use crate::generator::{
    self, USER, by_node, by_user, cluster, endpoint, image, init, manifest, node, spec, vm_id,
};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

pub(crate) fn create(index: u8, spec: VmSpec, start: bool) -> Change {
    Change::CreateVm {
        id: vm_id(index),
        name: format!("vm-{index}").parse().unwrap(),
        spec,
        start,
    }
}

/// Returns a cluster of two nodes, with a vm that is on and placed on node 1.
fn with_vm() -> (State, VmId) {
    let mut state = cluster(2);
    state
        .apply(&by_user(5_000, create(1, spec(0), true)))
        .unwrap();
    state
        .apply(&by_node(
            1,
            Change::PlaceVm {
                id: vm_id(1),
                node: NodeId(1),
                epoch: 1,
            },
        ))
        .unwrap();
    (state, vm_id(1))
}

pub(crate) fn report(state: &mut State, run: u64, phase: Phase) -> Outcome {
    let observed = Observed {
        epoch: 1,
        run,
        phase,
        since: UnixMs(7_000),
        restarts: 0,
    };
    state.apply(&by_node(
        1,
        Change::ReportVm {
            id: vm_id(1),
            node: NodeId(1),
            observed,
        },
    ))
}

fn run(outcome: Outcome) -> u64 {
    match outcome {
        Ok(Answer::Vm { run, .. }) => run,
        other => panic!("expected a vm, got {other:?}"),
    }
}

fn error(outcome: Outcome) -> String {
    outcome.unwrap_err().to_string()
}

#[test]
fn init_cluster_is_accepted_only_once() {
    let mut state = State::default();
    assert_eq!(
        state.apply(&by_user(1, Change::StartVm(vm_id(1)))),
        Err(Rejection::NoCluster)
    );
    assert_eq!(state.check(), Ok(()));
    state.apply(&init()).unwrap();
    assert_eq!(state.nodes[&NodeId(1)].joined_at, UnixMs(1_000));
    assert!(matches!(
        state.apply(&init()),
        Err(Rejection::ClusterExists(_))
    ));
}

#[test]
fn commands_of_unknown_actors_are_rejected() {
    let mut state = cluster(2);
    let unknown_key = Command {
        by: Actor::Client(endpoint(9)),
        ..by_user(1, Change::StartVm(vm_id(1)))
    };
    assert!(matches!(
        state.apply(&unknown_key),
        Err(Rejection::NotAllowed(_))
    ));
    let update = || Change::UpdateNode(node(2, 2));
    assert!(matches!(
        state.apply(&by_node(9, update())),
        Err(Rejection::NotAllowed(_))
    ));
    assert!(
        matches!(
            state.apply(&by_node(1, update())),
            Err(Rejection::NotAllowed(_))
        ),
        "only node 2 may"
    );
    assert_eq!(state.apply(&by_node(2, update())), Ok(Answer::Done));
    let place = Change::PlaceVm {
        id: vm_id(1),
        node: NodeId(1),
        epoch: 1,
    };
    assert!(
        matches!(
            state.apply(&by_user(1, place)),
            Err(Rejection::NotAllowed(_))
        ),
        "only nodes place vms"
    );
}

#[test]
fn answers_are_kept_for_the_last_requests_only() {
    let mut state = cluster(1);
    let ask = |number: u16, change: Change| {
        let mut id = [0; 16];
        id[..2].copy_from_slice(&number.to_be_bytes());
        Command {
            request: Some(RequestKey {
                id: RequestId(id),
                content: ContentHash([1; 16]),
            }),
            ..by_user(5_000, change)
        }
    };
    let first = ask(0, create(1, spec(1), true));
    assert_eq!(run(state.apply(&first)), 1);
    assert_eq!(run(state.apply(&first)), 1);
    for number in 1..=limits::ANSWERED_MAX {
        let _ = state.apply(&ask(
            u16::try_from(number).unwrap(),
            Change::StartVm(vm_id(9)),
        ));
    }
    assert_eq!(state.answered.len(), limits::ANSWERED_MAX);
    assert!(
        matches!(state.apply(&first), Err(Rejection::Invalid(_))),
        "its answer was dropped, so it is applied again"
    );
}

pub(crate) fn token(id: u8, uses_left: Option<u32>, expires_at: Option<u64>) -> Token {
    let secret_hash = SecretHash([id; 32]);
    let id = TokenId([id; 8]);
    Token {
        id,
        secret_hash,
        uses_left,
        expires_at: expires_at.map(UnixMs),
        revoked: false,
        created_at: UnixMs(0),
    }
}

pub(crate) fn admit(id: u64, key: u8, token: Option<(u8, u8)>) -> Change {
    let token = token.map(|(id, secret)| (TokenId([id; 8]), SecretHash([secret; 32])));
    Change::AdmitNode {
        node: node(id, key),
        token,
    }
}

#[test]
fn tokens_admit_nodes_until_they_expire_or_are_used_up() {
    let mut state = cluster(1);
    state
        .apply(&by_user(
            10,
            Change::CreateToken(token(2, Some(1), Some(100))),
        ))
        .unwrap();
    let try_at = |state: &mut State, at, change| {
        state.apply(&Command {
            at: UnixMs(at),
            ..by_node(1, change)
        })
    };
    assert_eq!(
        try_at(&mut state, 20, admit(2, 2, None)),
        Err(Rejection::TokenMissing)
    );
    assert_eq!(
        try_at(&mut state, 20, admit(2, 2, Some((7, 7)))),
        Err(Rejection::UnknownToken(TokenId([7; 8])))
    );
    assert_eq!(
        try_at(&mut state, 20, admit(2, 2, Some((2, 3)))),
        Err(Rejection::WrongSecret)
    );
    assert_eq!(
        try_at(&mut state, 100, admit(2, 2, Some((2, 2)))),
        Err(Rejection::TokenExpired)
    );
    assert_eq!(
        try_at(&mut state, 99, admit(2, 2, Some((2, 2)))),
        Ok(Answer::Done)
    );
    assert_eq!(
        try_at(&mut state, 99, admit(3, 3, Some((2, 2)))),
        Err(Rejection::TokenUsedUp)
    );
    assert_eq!(
        try_at(&mut state, 99, admit(2, 2, None)),
        Ok(Answer::Done),
        "a member needs no token"
    );
    assert_eq!(state.nodes[&NodeId(2)].joined_at, UnixMs(99));
    assert_eq!(
        try_at(&mut state, 99, admit(2, 3, Some((1, 1)))),
        Err(Rejection::NodeIdTaken(NodeId(2)))
    );
    assert_eq!(
        try_at(&mut state, 99, admit(3, 2, Some((1, 1)))),
        Err(Rejection::NodeKnownAs(NodeId(2)))
    );
    state
        .apply(&by_user(99, Change::RevokeToken(TokenId([1; 8]))))
        .unwrap();
    assert_eq!(
        try_at(&mut state, 99, admit(3, 3, Some((1, 1)))),
        Err(Rejection::TokenRevoked)
    );
    state
        .apply(&by_user(
            99,
            Change::RemoveNode {
                node: NodeId(2),
                force: false,
            },
        ))
        .unwrap();
    assert_eq!(
        try_at(&mut state, 99, admit(2, 2, None)),
        Err(Rejection::NodeRemoved)
    );
}

#[test]
fn unusable_tokens_are_removed_after_a_day() {
    let mut state = cluster(1);
    let make = |state: &mut State, number: usize, at: u64| {
        let mut made = token(0, None, Some(at + 1_000));
        made.id = TokenId(u64::try_from(number).unwrap().to_be_bytes());
        state.apply(&by_user(at, Change::CreateToken(made)))
    };
    // The cluster already has a token, which does not expire.
    for number in 1..limits::TOKENS_MAX {
        make(&mut state, number, 10_000).unwrap();
    }
    assert!(matches!(
        make(&mut state, 999, 20_000),
        Err(Rejection::LimitReached { limit: 256, .. })
    ));
    assert!(make(&mut state, 999, 11_000 + DAY_MS).is_err());
    assert_eq!(state.tokens.len(), 256);
    make(&mut state, 999, 11_001 + DAY_MS).unwrap();
    assert_eq!(state.tokens.len(), 2);
    state
        .apply(&by_user(20_000, Change::RevokeToken(TokenId([1; 8]))))
        .unwrap();
    make(&mut state, 1_000, 1_001 + DAY_MS).unwrap();
    assert!(
        !state.tokens.contains_key(&TokenId([1; 8])),
        "revoked, and more than a day old"
    );
}

#[test]
fn removing_a_node_with_vms_needs_force() {
    let (mut state, id) = with_vm();
    let remove = |state: &mut State, force| {
        state.apply(&by_user(
            8_000,
            Change::RemoveNode {
                node: NodeId(1),
                force,
            },
        ))
    };
    assert_eq!(
        error(remove(&mut state, false)),
        "node 1 has vms placed on it (vm-1): delete them, or use --force to give up their disks"
    );
    state
        .apply(&by_user(8_000, create(2, spec(1), true)))
        .unwrap();
    state
        .apply(&by_node(
            1,
            Change::PlaceVm {
                id: vm_id(2),
                node: NodeId(1),
                epoch: 1,
            },
        ))
        .unwrap();
    state
        .apply(&by_user(8_000, Change::DeleteVm(vm_id(2))))
        .unwrap();
    let copied = Change::ReportCopy {
        image: manifest(2).id(),
        node: NodeId(2),
        present: true,
    };
    state.apply(&by_node(2, copied)).unwrap();
    remove(&mut state, true).unwrap();
    assert_eq!(state.check(), Ok(()));
    let vm = &state.vms[&id];
    assert_eq!(
        (vm.placement, vm.desired.power, vm.epoch),
        (None, Power::Off, 1)
    );
    assert!(
        !state.vms.contains_key(&vm_id(2)),
        "a vm in deletion is removed with its node"
    );
    assert!(
        state.images[&manifest(0).id()].holders.is_empty(),
        "a vm uses it, so its loss stays visible"
    );
    assert!(
        !state.images.contains_key(&manifest(1).id()),
        "no vm uses it, and no node holds it"
    );
    assert_eq!(state.images[&manifest(2).id()].holders, [NodeId(2)].into());
    let last = Command {
        by: Actor::Client(USER),
        ..by_user(
            9_000,
            Change::RemoveNode {
                node: NodeId(2),
                force: true,
            },
        )
    };
    assert_eq!(state.apply(&last), Err(Rejection::LastNode(NodeId(2))));
}

#[test]
fn removing_a_node_with_the_last_copy_needs_force() {
    let mut state = cluster(2);
    let remove = Change::RemoveNode {
        node: NodeId(1),
        force: false,
    };
    let text = error(state.apply(&by_user(8_000, remove.clone())));
    assert!(
        text.starts_with("node 1 holds the last copy of image-"),
        "{text}"
    );
    for index in 0..3 {
        let copied = Change::ReportCopy {
            image: manifest(index).id(),
            node: NodeId(2),
            present: true,
        };
        state.apply(&by_node(2, copied)).unwrap();
    }
    assert_eq!(state.apply(&by_user(8_000, remove)), Ok(Answer::Done));
}

#[test]
fn long_lists_of_names_are_truncated() {
    let mut state = cluster(2);
    for index in 1..=8 {
        state
            .apply(&by_user(
                5_000,
                create(
                    index,
                    VmSpec {
                        memory_mib: 16,
                        ..spec(1)
                    },
                    true,
                ),
            ))
            .unwrap();
        state
            .apply(&by_node(
                1,
                Change::PlaceVm {
                    id: vm_id(index),
                    node: NodeId(1),
                    epoch: 1,
                },
            ))
            .unwrap();
    }
    let text = error(state.apply(&by_user(8_000, Change::DeleteImage(manifest(1).id()))));
    assert_eq!(
        text,
        "image image-1 is used by vm-1, vm-2, vm-3, vm-4, vm-5 and 3 more: delete them first"
    );
}

#[test]
fn adding_an_image_again_adds_a_holder() {
    let mut state = cluster(2);
    let two = [NodeId(2)].into();
    let id = manifest(0).id();
    assert_eq!(
        state.apply(&by_node(2, Change::AddImage(image(0, 0, two)))),
        Ok(Answer::Image(id))
    );
    assert_eq!(state.images[&id].holders, [NodeId(1), NodeId(2)].into());
    let known = Rejection::ImageKnownAs("image-0".parse().unwrap());
    assert_eq!(
        state.apply(&by_node(
            2,
            Change::AddImage(image(0, 5, [NodeId(2)].into()))
        )),
        Err(known)
    );
    let taken = Rejection::ImageNameTaken("image-0".parse().unwrap());
    assert_eq!(
        state.apply(&by_node(
            2,
            Change::AddImage(image(7, 0, [NodeId(2)].into()))
        )),
        Err(taken)
    );
    let mut forged = image(7, 7, [NodeId(2)].into());
    forged.id = manifest(8).id();
    assert!(error(state.apply(&by_node(2, Change::AddImage(forged)))).contains("is not the hash"));
}

#[test]
fn starts_and_restarts_begin_new_runs() {
    let (mut state, id) = with_vm();
    let start = by_user(6_000, Change::StartVm(id));
    let stop = |timeout_ms| by_user(6_000, Change::StopVm { id, timeout_ms });
    assert_eq!(run(state.apply(&start)), 1, "its start is in progress");
    report(
        &mut state,
        1,
        Phase::Failed {
            reason: "panic".into(),
            retrying: true,
        },
    )
    .unwrap();
    assert_eq!(run(state.apply(&start)), 1, "its restart is in progress");
    report(
        &mut state,
        1,
        Phase::Failed {
            reason: "panic".into(),
            retrying: false,
        },
    )
    .unwrap();
    assert_eq!(
        run(state.apply(&start)),
        2,
        "the node does not start it again"
    );
    assert_eq!(run(state.apply(&start)), 2, "the previous run failed");
    assert_eq!(run(state.apply(&stop(30_000))), 2);
    assert_eq!(run(state.apply(&stop(60_000))), 2);
    assert_eq!(
        state.vms[&id].desired.stop_timeout_ms, 30_000,
        "a second stop can only shorten it"
    );
    assert_eq!(run(state.apply(&start)), 3);
    report(
        &mut state,
        3,
        Phase::Stopped {
            reason: Some("shut down".into()),
        },
    )
    .unwrap();
    assert_eq!(run(state.apply(&start)), 4);
    assert_eq!(
        run(state.apply(&by_user(6_000, Change::RestartVm { id, timeout_ms: 5 }))),
        5
    );
    assert_eq!(
        run(state.apply(&by_user(6_000, create(2, spec(1), false)))),
        0
    );
    assert!(error(state.apply(&stop(DAY_MS + 1))).contains("too long"));
}

#[test]
fn placements_need_the_next_epoch() {
    let (mut state, id) = with_vm();
    let place = |state: &mut State, id, node, epoch| {
        state.apply(&by_node(
            1,
            Change::PlaceVm {
                id,
                node: NodeId(node),
                epoch,
            },
        ))
    };
    assert_eq!(
        place(&mut state, id, 2, 2),
        Err(Rejection::AlreadyPlaced(NodeId(1)))
    );
    state
        .apply(&by_user(
            6_000,
            create(
                2,
                VmSpec {
                    vcpus: 8,
                    ..spec(1)
                },
                true,
            ),
        ))
        .unwrap();
    for epoch in [0, 2, u64::MAX] {
        assert_eq!(
            place(&mut state, vm_id(2), 2, epoch),
            Err(Rejection::StaleEpoch { epoch: 0 })
        );
    }
    assert_eq!(
        place(&mut state, vm_id(2), 9, 1),
        Err(Rejection::UnknownNode(NodeId(9)))
    );
    let full = "node 1 cannot carry the vm: needs 8 vcpus, 7 free of 8";
    assert_eq!(error(place(&mut state, vm_id(2), 1, 1)), full);
    assert_eq!(run(place(&mut state, vm_id(2), 2, 1)), 1);
    state
        .apply(&by_user(6_000, Change::DeleteVm(vm_id(2))))
        .unwrap();
    assert!(matches!(
        place(&mut state, vm_id(2), 2, 2),
        Err(Rejection::VmDeleting(_))
    ));
}

#[test]
fn stale_reports_are_refused() {
    let (mut state, id) = with_vm();
    state
        .apply(&by_user(6_000, Change::RestartVm { id, timeout_ms: 0 }))
        .unwrap();
    report(&mut state, 2, Phase::Running).unwrap();
    assert_eq!(
        report(&mut state, 1, Phase::Running),
        Err(Rejection::StaleEpoch { epoch: 1 })
    );
    assert!(matches!(
        report(&mut state, 3, Phase::Running),
        Err(Rejection::Invalid(_))
    ));
    let observed = Observed {
        epoch: 2,
        ..state.vms[&id].observed.clone().unwrap()
    };
    let elsewhere = Change::ReportVm {
        id,
        node: NodeId(1),
        observed: observed.clone(),
    };
    assert_eq!(
        state.apply(&by_node(1, elsewhere)),
        Err(Rejection::StaleEpoch { epoch: 1 })
    );
    let other = Change::ReportVm {
        id,
        node: NodeId(2),
        observed: Observed {
            epoch: 1,
            ..observed
        },
    };
    assert_eq!(
        state.apply(&by_node(2, other)),
        Err(Rejection::StaleEpoch { epoch: 1 })
    );
    let forget = |epoch| {
        by_node(
            1,
            Change::ForgetVm {
                id,
                node: NodeId(1),
                epoch,
            },
        )
    };
    assert!(
        matches!(state.apply(&forget(1)), Err(Rejection::Invalid(_))),
        "it is not being deleted"
    );
    state.apply(&by_user(6_000, Change::DeleteVm(id))).unwrap();
    assert_eq!(
        state.apply(&forget(0)),
        Err(Rejection::StaleEpoch { epoch: 1 })
    );
    assert_eq!(state.apply(&forget(1)), Ok(Answer::Done));
    assert_eq!(state.apply(&forget(1)), Err(Rejection::UnknownVm));
}

#[test]
fn specs_beyond_their_limits_are_rejected() {
    let mut state = cluster(1);
    let labels = |count: usize| {
        (0..count)
            .map(|n| (n.to_string(), "x".to_owned()))
            .collect::<BTreeMap<_, _>>()
    };
    let keys = |bytes| Seed {
        user_data: Some("x".repeat(bytes)),
        ssh_keys: vec!["k".into()],
    };
    let port = |text: &str| text.parse().unwrap();
    let bad = [
        (
            VmSpec {
                vcpus: 0,
                ..spec(0)
            },
            "0 vcpus are not possible: choose 1 to 512",
        ),
        (
            VmSpec {
                vcpus: 513,
                ..spec(0)
            },
            "513 vcpus are not possible: choose 1 to 512",
        ),
        (
            VmSpec {
                memory_mib: 15,
                ..spec(0)
            },
            "15 MiB of memory are not possible: choose 16 to 67108864",
        ),
        (
            VmSpec {
                disk_mib: 1023,
                ..spec(0)
            },
            "a disk of 1023 MiB is not possible: choose 1024 to 1073741824 MiB",
        ),
        (
            VmSpec {
                require: labels(33),
                ..spec(0)
            },
            "33 labels are too many; at most 32 are allowed",
        ),
        (
            VmSpec {
                seed: keys(65_536),
                ..spec(0)
            },
            "user data and ssh keys are 65537 bytes; at most 65536 are allowed",
        ),
        (
            VmSpec {
                publish: vec![port("80:80"), port("127.0.0.1:80:81")],
                ..spec(0)
            },
            "the published ports 80:80/tcp and 127.0.0.1:80:81/tcp cannot both listen on the host",
        ),
        (
            VmSpec {
                anti_affinity: Some("a\nb".into()),
                ..spec(0)
            },
            "the anti-affinity group contains a control character",
        ),
        (
            VmSpec {
                node: Some(NodeId(4)),
                ..spec(0)
            },
            "there is no node 4 in the cluster",
        ),
        (spec(3), "there is no such image"),
    ];
    for (spec, text) in bad {
        assert_eq!(
            error(state.apply(&by_user(5_000, create(1, spec, true)))),
            text
        );
    }
    let publish = vec![port("80:80"), port("80:80/udp"), port("81:80")];
    let good = VmSpec {
        publish,
        seed: keys(65_535),
        require: labels(32),
        vcpus: 512,
        memory_mib: 16,
        ..spec(0)
    };
    assert_eq!(
        run(state.apply(&by_user(5_000, create(1, good.clone(), true)))),
        1
    );
    let same_name = Change::CreateVm {
        id: vm_id(2),
        name: "vm-1".parse().unwrap(),
        spec: good,
        start: true,
    };
    assert!(matches!(
        state.apply(&by_user(5_000, same_name)),
        Err(Rejection::VmNameTaken(_))
    ));
}

#[test]
fn settings_and_nodes_beyond_their_limits_are_rejected() {
    let mut state = cluster(1);
    for (voters, copies, is_good) in [
        (3, 2, true),
        (2, 2, false),
        (9, 2, false),
        (7, 16, true),
        (1, 0, false),
        (1, 17, false),
    ] {
        let change = Change::ChangeSettings(Settings { voters, copies });
        assert_eq!(
            state.apply(&by_user(5_000, change)).is_ok(),
            is_good,
            "{voters} voters, {copies} copies"
        );
    }
    let mut bad = node(1, 1);
    bad.addresses = vec!["0.0.0.0:7001".parse().unwrap()];
    let text = "0.0.0.0:7001 is not an address that another host could reach";
    assert_eq!(
        error(state.apply(&by_node(1, Change::UpdateNode(bad)))),
        text
    );
    assert!(matches!(
        state.apply(&by_node(1, admit(0, 9, Some((1, 1))))),
        Err(Rejection::Invalid(_))
    ));
}

#[test]
fn the_last_admin_cannot_be_removed() {
    let mut state = cluster(1);
    let grant = |key: EndpointId, name: &str, role: ClientRole| {
        by_user(
            6_000,
            Change::GrantClient(Client {
                key,
                name: name.into(),
                added_at: UnixMs(0),
                role,
            }),
        )
    };
    let other = endpoint(50);
    assert_eq!(
        state.apply(&by_user(5_000, Change::RevokeClient(USER))),
        Err(Rejection::LastAdmin)
    );
    assert_eq!(
        state.apply(&grant(USER, "ada", ClientRole::Operator)),
        Err(Rejection::LastAdmin)
    );
    state
        .apply(&grant(other, "grace", ClientRole::Operator))
        .unwrap();
    assert_eq!(
        state.apply(&by_user(5_000, Change::RevokeClient(USER))),
        Err(Rejection::LastAdmin),
        "the other client is no admin"
    );
    state
        .apply(&grant(other, "hopper", ClientRole::Admin))
        .unwrap();
    let known = &state.clients[&other];
    assert_eq!(
        (known.name.as_str(), known.role, known.added_at),
        ("hopper", ClientRole::Admin, UnixMs(6_000))
    );
    state
        .apply(&grant(USER, "ada", ClientRole::Viewer))
        .unwrap();
    assert_eq!(
        state
            .apply(&grant(endpoint(51), "late", ClientRole::Admin))
            .unwrap_err(),
        Rejection::NotAllowed(format!(
            "this needs the role admin, and client ada has the role viewer: an admin can give it with `blixard cluster grant \
         {USER} --role admin`"
        ))
    );
    let revoke = Command {
        by: Actor::Client(other),
        ..by_user(7_000, Change::RevokeClient(USER))
    };
    state.apply(&revoke).unwrap();
    assert!(
        error(state.apply(&grant(endpoint(51), "late", ClientRole::Viewer)))
            .contains("is not known")
    );
    let last = Command {
        by: Actor::Client(other),
        ..by_user(7_000, Change::RevokeClient(other))
    };
    assert_eq!(state.apply(&last), Err(Rejection::LastAdmin));
    let first = Change::InitCluster {
        cluster: ClusterId([1; 32]),
        node: node(1, 1),
        client: Client {
            key: USER,
            name: "ada".into(),
            added_at: UnixMs(0),
            role: ClientRole::Operator,
        },
        settings: Settings::default(),
    };
    assert!(error(State::default().apply(&by_node(1, first))).contains("admin"));
}

/// Each change is rejected for clients below its least role, and decisions and reports for all clients. The test lists
/// the roles independently of the code.
#[test]
fn each_change_requires_its_role() {
    let admin_only = [
        "ChangeSettings",
        "CreateToken",
        "RevokeToken",
        "RemoveNode",
        "GrantClient",
        "RevokeClient",
    ];
    let operator = [
        "AddImage",
        "DeleteImage",
        "CreateVm",
        "StartVm",
        "StopVm",
        "RestartVm",
        "DeleteVm",
    ];
    let reported = [
        "AdmitNode",
        "UpdateNode",
        "WantCopy",
        "ReportCopy",
        "ReleaseCopy",
        "PlaceVm",
        "ReportVm",
        "ForgetVm",
        "Note",
    ];
    let rare = [
        "InitCluster",
        "SetDocumentsSecret",
        "RecordDeed",
        "RecordBoot",
        "Prefetch",
        "EndPrefetch",
        "Recover",
    ];
    let admin_only = [
        &admin_only[..],
        &[
            "AddRecipient",
            "RemoveRecipient",
            "RotateLogins",
            "ReportLogin",
            "AddTarget",
            "LimitTarget",
            "Authority",
            "RemoveTarget",
        ],
        &[
            "DefineLan",
            "DeleteLan",
            "SetSubnet",
            "LabelNode",
            "Pool",
            "Device",
        ],
    ]
    .concat();
    let operator = [
        &operator[..],
        &[
            "AddImageWithMode",
            "AddImageFor",
            "ChangeVm",
            "DefineVm",
            "DeleteVmAt",
            "AddJob",
            "DefineVmFrom",
        ],
        &[
            "DefineVolume",
            "DeleteVolume",
            "FailOver",
            "ConnectClient",
            "Domain",
            "Move",
            "CancelJobs",
            "Trash",
            "Operation",
            "Team",
            "Policy",
            "Attachment",
        ],
    ]
    .concat();
    let nodes_only = [
        &rare[..],
        &reported,
        &[
            "RaiseLevel",
            "ReportGuest",
            "ReportDelivery",
            "ReportDisk",
            "ReportVmDisk",
            "EndJob",
        ],
        &[
            "SetReplicas",
            "ReportStorage",
            "Availability",
            "ReportNetworks",
            "ReportHostName",
            "ReportHalt",
            "ReportRun",
            "ReportStamp",
            "RecordAccess",
        ],
    ]
    .concat();
    let mut runner = TestRunner::deterministic();
    let mut seen = BTreeSet::new();
    for _ in 0..4_000 {
        let change = generator::change().new_tree(&mut runner).unwrap().current();
        let word = format!("{change:?}")
            .split(|c: char| !c.is_alphanumeric())
            .next()
            .unwrap()
            .to_owned();
        let least = match &change {
            Change::Move(change) => crate::moves::least_role(change),
            Change::Operation(_, change) => crate::operations::least_role(change),
            Change::Team(change) => crate::teams::least_role(change),
            Change::Pool(PoolChange::Report(..) | PoolChange::Locate(..))
            | Change::Device(DeviceChange::Report(..)) => None,
            _ if operator.contains(&word.as_str()) => Some(ClientRole::Operator),
            _ => (!nodes_only.contains(&word.as_str())).then_some(ClientRole::Admin),
        };
        for (role, may) in
            ClientRole::ALL.map(|role| (role, least.is_some_and(|least| role >= least)))
        {
            let mut state = State {
                level: blixard_core::FeatureLevel::LATEST,
                ..cluster(2)
            };
            let client = Client {
                key: endpoint(60),
                name: "bob".into(),
                added_at: UnixMs(0),
                role,
            };
            state
                .apply(&by_user(5_000, Change::GrantClient(client)))
                .unwrap();
            let before = state.clone();
            let command = Command {
                by: Actor::Client(endpoint(60)),
                ..by_user(6_000, change.clone())
            };
            let outcome = state.apply(&command);
            let is_refused = match &outcome {
                Err(Rejection::ClusterExists(_)) => true,
                Err(rejection) => rejection.explain().class == RefusalClass::NotAllowed,
                Ok(_) => false,
            };
            assert_eq!(!is_refused, may, "{role} and {word}: {outcome:?}");
            // The audit trail may differ, because it records the attempt.
            state.audit = before.audit.clone();
            assert!(may || state == before, "a refused {word} changed the state");
        }
        seen.insert(word);
    }
    let all: BTreeSet<String> = [&admin_only[..], &operator, &nodes_only]
        .concat()
        .into_iter()
        .map(str::to_owned)
        .collect();
    assert_eq!(seen, all);
}

#[test]
fn a_node_with_reduced_capacity_keeps_its_vms_and_gets_no_more() {
    let (mut state, _) = with_vm();
    let mut small = node(1, 1);
    small.capacity.physical.memory_mib = 100;
    state.apply(&by_node(1, Change::UpdateNode(small))).unwrap();
    assert_eq!(state.check(), Ok(()));
    state
        .apply(&by_user(
            6_000,
            create(
                2,
                VmSpec {
                    memory_mib: 16,
                    ..spec(1)
                },
                true,
            ),
        ))
        .unwrap();
    let placed = state.apply(&by_node(
        1,
        Change::PlaceVm {
            id: vm_id(2),
            node: NodeId(1),
            epoch: 1,
        },
    ));
    assert_eq!(
        error(placed),
        "node 1 cannot carry the vm: needs 16 MiB memory, 0 free of 100"
    );
}
