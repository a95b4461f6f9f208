//! Tests of the audit trail: its entries, its limit, and the operations that one node performs alone for a client.

use blixard_core::{
    AUDIT_MAX, Actor, AuditEntry, AuditOperation, Change, Client, ClientRole, ClusterId, Command,
    EndpointId, NodeId, Phase, Rejection, SecretHash, Seed, State, UnixMs, VmSpec,
};

use crate::apply::{admit, create, report, token};
use crate::generator::{
    USER, by_node, by_user, cluster, endpoint, image, init, manifest, request_key, spec, vm_id,
};

fn audit_lines(state: &State) -> Vec<String> {
    let line = |entry: &AuditEntry| {
        let by = match (entry.by, &entry.client_name) {
            (Actor::Node(node), _) => format!("node {node}"),
            (Actor::Client(_), name) => format!("client {}", name.as_deref().unwrap_or("unknown")),
        };
        let end = entry
            .rejection
            .as_ref()
            .map_or_else(|| "done".to_owned(), ToString::to_string);
        format!(
            "{} {by}: {} {}: {end}",
            entry.number, entry.deed, entry.object
        )
    };
    state.audit.entries.iter().map(line).collect()
}

#[test]
fn the_audit_trail_records_client_operation_and_outcome() {
    let mut state = State::default();
    state.apply(&init()).unwrap();
    let key = endpoint(50);
    let grant = Client {
        key,
        name: "grace".into(),
        added_at: UnixMs(0),
        role: ClientRole::Operator,
    };
    state
        .apply(&by_user(6_000, Change::GrantClient(grant)))
        .unwrap();
    let by_grace = |change: Change| Command {
        by: Actor::Client(key),
        ..by_user(7_000, change)
    };
    state
        .apply(&by_grace(Change::AddImage(image(1, 1, [NodeId(1)].into()))))
        .unwrap();
    state.apply(&by_grace(create(1, spec(1), true))).unwrap();
    let again = Command {
        request: Some(request_key(1, 1)),
        ..by_grace(create(2, spec(1), false))
    };
    state.apply(&again).unwrap();
    state.apply(&again).unwrap();
    state
        .apply(&by_grace(create(1, spec(1), true)))
        .unwrap_err();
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
    report(&mut state, 1, Phase::Running).unwrap();
    state
        .apply(&by_grace(Change::StopVm {
            id: vm_id(1),
            timeout_ms: 5,
        }))
        .unwrap();
    state.apply(&by_grace(Change::DeleteVm(vm_id(2)))).unwrap();
    state
        .apply(&by_grace(Change::StartVm(vm_id(2))))
        .unwrap_err();
    state
        .apply(&by_grace(Change::RemoveNode {
            node: NodeId(1),
            force: true,
        }))
        .unwrap_err();
    state
        .apply(&by_user(
            8_000,
            Change::CreateToken(token(2, Some(1), Some(3_608_000))),
        ))
        .unwrap();
    state
        .apply(&by_node(1, admit(2, 2, Some((2, 9)))))
        .unwrap_err();
    state.apply(&by_node(1, admit(2, 2, Some((2, 2))))).unwrap();
    state.apply(&by_node(1, admit(2, 2, None))).unwrap();
    state
        .apply(&by_user(8_000, Change::RevokeClient(key)))
        .unwrap();
    state
        .apply(&by_grace(Change::StartVm(vm_id(1))))
        .unwrap_err();
    let key_two = endpoint(2);
    assert_eq!(
        audit_lines(&state),
        [
            format!("1 node 1: found cluster {}: done", ClusterId([9; 32])),
            format!("2 client ada: grant client {key} role=operator name=grace: done"),
            format!(
                "3 client grace: add image image-1 id={}: done",
                manifest(1).id()
            ),
            "4 client grace: create vm vm-1 image=image-1: done".into(),
            "5 client grace: create vm vm-2 image=image-1: done".into(),
            format!(
                "6 client grace: create vm vm-1 image=image-1: a vm with the id {} exists already",
                vm_id(1)
            ),
            "7 client grace: stop vm vm-1 timeout=5ms: done".into(),
            "8 client grace: delete vm vm-2: done".into(),
            format!("9 client grace: start vm {}: there is no such vm", vm_id(2)),
            format!(
                "10 client grace: remove node 1 force: this needs the role admin, and client grace has the role operator: \
                 an admin can give it with `blixard cluster grant {key} --role admin`"
            ),
            "11 client ada: create token 0202020202020202 uses=1 ttl=3600s: done".into(),
            format!("12 node 1: admit node 2 key={key_two} token=0202020202020202: done"),
            format!("13 client ada: revoke client {key} name=grace: done"),
            format!(
                "14 client unknown: start vm vm-1: the client key {key} is not known to the cluster"
            ),
        ]
    );
    assert_eq!(state.audit.entries[1].at, UnixMs(6_000));
    let numbers = |after, max| {
        state
            .audit
            .after(after, max)
            .map(|entry| entry.number)
            .collect::<Vec<_>>()
    };
    assert_eq!(numbers(11, 10), [12, 13, 14]);
    assert_eq!(
        (numbers(0, 2), numbers(14, 9), numbers(99, 9)),
        (vec![13, 14], vec![], vec![])
    );
}

#[test]
fn the_audit_trail_is_bounded_and_contains_no_secret() {
    let mut state = cluster(1);
    let secret = "s3cret";
    let kept = Seed {
        user_data: Some(secret.into()),
        ssh_keys: vec![format!("ssh-ed25519 {secret}")],
    };
    state
        .apply(&by_user(
            5_000,
            create(
                1,
                VmSpec {
                    seed: kept,
                    ..spec(1)
                },
                false,
            ),
        ))
        .unwrap();
    let mut hidden = token(7, None, None);
    hidden.secret_hash = SecretHash(*b"s3cret..s3cret..s3cret..s3cret..");
    state
        .apply(&by_user(5_000, Change::CreateToken(hidden)))
        .unwrap();
    let mut with_secret = image(10, 9, [NodeId(1)].into());
    if let blixard_core::Manifest::Kernel { cmdline, .. } = &mut with_secret.manifest {
        *cmdline = format!("password={secret}");
    }
    with_secret.id = with_secret.manifest.id();
    let _ = state.apply(&by_user(5_000, Change::AddImage(with_secret)));
    let client = |name: String| Client {
        key: endpoint(9),
        name,
        added_at: UnixMs(0),
        role: ClientRole::Viewer,
    };
    state
        .apply(&by_user(
            5_000,
            Change::GrantClient(client("x".repeat(1 << 20))),
        ))
        .unwrap_err();
    let entries = State {
        audit: state.audit.clone(),
        ..State::default()
    }
    .encode();
    assert!(!String::from_utf8_lossy(&entries).contains(secret));
    assert!(entries.len() < 10_000, "long names are truncated");
    let before = state.audit.count;
    for _ in 0..AUDIT_MAX {
        let _ = state.apply(&by_user(5_000, Change::StartVm(vm_id(9))));
    }
    assert_eq!(
        (state.audit.entries.len(), state.audit.count),
        (AUDIT_MAX, before + AUDIT_MAX as u64)
    );
    assert_eq!(state.audit.entries[0].number, before + 1);
    assert_eq!(state.check(), Ok(()));
}

fn record(node: u64, client: EndpointId, deed: AuditOperation, object: &str) -> Change {
    Change::RecordDeed {
        node: NodeId(node),
        client,
        deed,
        object: object.to_owned(),
    }
}

#[test]
fn operations_are_recorded_for_their_client_and_change_nothing_else() {
    let mut state = cluster(2);
    let before = state.clone();
    state
        .apply(&by_node(
            2,
            record(2, USER, AuditOperation::PauseTransfer, "big on node 2"),
        ))
        .unwrap();
    // An unknown client, such as one that was revoked in the meantime, is recorded all the same.
    state
        .apply(&by_node(
            2,
            record(
                2,
                endpoint(77),
                AuditOperation::LimitTransfers,
                "node 2 up=none down=none",
            ),
        ))
        .unwrap();
    let mut entries = state.audit.entries.iter().rev();
    let last = entries.next().unwrap();
    let first = entries.next().unwrap();
    assert_eq!(
        (first.by, first.client_name.as_deref()),
        (Actor::Client(USER), Some("ada"))
    );
    assert_eq!(
        (first.deed, first.object.as_str()),
        (AuditOperation::PauseTransfer, "big on node 2")
    );
    assert_eq!(
        (last.by, last.client_name.as_deref()),
        (Actor::Client(endpoint(77)), None)
    );
    let unchanged = State {
        audit: state.audit.clone(),
        answered: state.answered.clone(),
        ..before
    };
    assert_eq!(state, unchanged);
}

#[test]
fn false_records_of_operations_are_rejected() {
    let mut state = cluster(2);
    let before = state.audit.clone();
    let by_other_node = state.apply(&by_node(
        1,
        record(2, USER, AuditOperation::PinImage, "big on node 2"),
    ));
    assert!(
        matches!(by_other_node, Err(Rejection::NotAllowed(_))),
        "{by_other_node:?}"
    );
    let by_client = state.apply(&by_user(
        5_000,
        record(2, USER, AuditOperation::PinImage, "big on node 2"),
    ));
    assert!(
        matches!(by_client, Err(Rejection::NotAllowed(_))),
        "{by_client:?}"
    );
    let of_the_cluster = state
        .apply(&by_node(
            2,
            record(2, USER, AuditOperation::DeleteVm, "web"),
        ))
        .unwrap_err();
    assert!(
        of_the_cluster
            .to_string()
            .contains("not a matter of one node"),
        "{of_the_cluster}"
    );
    for object in [String::new(), "x".repeat(161), "big\u{1b}[2J".to_owned()] {
        assert!(matches!(
            state.apply(&by_node(
                2,
                record(2, USER, AuditOperation::PinImage, &object)
            )),
            Err(Rejection::Invalid(_))
        ));
    }
    assert_eq!(state.audit, before);
}
