//! Feature levels, and the formats that they bring.

use blixard_core::{
    Actor, Change, Command, DecodeError, FeatureLevel, LEVEL_LABEL, Node, NodeId, SecretHash,
    State, TokenId,
};
use proptest::prelude::*;

use crate::generator::{USER, by_node, cluster, node, steps};

pub(crate) fn raise() -> Command {
    by_node(
        1,
        Change::RaiseLevel {
            level: FeatureLevel::SECOND,
        },
    )
}

fn update(state: &State, id: u64, version: &str) -> Command {
    by_node(
        id,
        Change::UpdateNode(Node {
            version: version.into(),
            ..state.nodes[&NodeId(id)].clone()
        }),
    )
}

pub(crate) fn upgrade_all(state: &mut State) {
    for id in state.nodes.clone().into_keys() {
        state.apply(&update(state, id.0, "0.2.0")).unwrap();
    }
}

fn at_level_2() -> State {
    let mut state = cluster(3);
    upgrade_all(&mut state);
    state.apply(&raise()).unwrap();
    state
}

#[test]
fn versions_are_compared_by_their_numbers() {
    assert!(FeatureLevel::LATEST.is_readable_by(env!("CARGO_PKG_VERSION")));
    for version in ["0.2.0", "0.2.0-rc.1", "0.2.1+debian", "0.10.0", "1.0.0"] {
        assert!(FeatureLevel::SECOND.is_readable_by(version), "{version}");
    }
    for version in ["0.1.0", "0.1.99", "0.2", "0.2.0.1", "new", ""] {
        assert!(!FeatureLevel::SECOND.is_readable_by(version), "{version}");
        assert!(FeatureLevel::FIRST.is_readable_by(version), "{version}");
    }
}

#[test]
fn the_level_rises_once_all_members_can_read_it() {
    assert_eq!(State::default().plan_level(), None);
    let mut state = cluster(3);
    for (id, version) in [(1, "0.2.0"), (2, "0.2.0"), (1, "0.1.0"), (3, "0.3.0")] {
        state.apply(&update(&state, id, version)).unwrap();
        assert_eq!(state.plan_level(), None);
        let before = state.clone();
        assert!(state.apply(&raise()).is_err());
        assert_eq!(state, before);
    }
    state.apply(&update(&state, 1, "0.2.0")).unwrap();
    assert_eq!(state.plan_level(), Some(FeatureLevel::SECOND));
    assert!(
        state
            .apply(&Command {
                by: Actor::Client(USER),
                ..raise()
            })
            .is_err()
    );
    let digest = state.digest();
    let events = state.history.count;
    for command in [
        raise(),
        raise(),
        by_node(
            1,
            Change::RaiseLevel {
                level: FeatureLevel::FIRST,
            },
        ),
    ] {
        assert_eq!(command.encode()[0], 2);
        state.apply(&command).unwrap();
        assert_eq!((state.level.number(), state.history.count), (2, events + 1));
    }
    assert_ne!(state.digest(), digest);
}

#[test]
fn a_label_holds_the_level_back() {
    for (value, rises) in [
        ("1", false),
        ("0", false),
        ("one", false),
        ("", false),
        (" 2", true),
        ("300", true),
    ] {
        let mut state = cluster(2);
        upgrade_all(&mut state);
        state
            .nodes
            .get_mut(&NodeId(2))
            .unwrap()
            .labels
            .insert(LEVEL_LABEL.into(), value.into());
        assert_eq!(state.apply(&raise()).is_ok(), rises, "{value:?}");
    }
}

#[test]
fn old_releases_can_neither_join_nor_return_after_a_rise() {
    let mut state = at_level_2();
    let admit = |node| {
        by_node(
            1,
            Change::AdmitNode {
                node,
                token: Some((TokenId([1; 8]), SecretHash([1; 32]))),
            },
        )
    };
    for command in [
        admit(node(4, 4)),
        admit(node(2, 2)),
        update(&state, 2, "0.1.0"),
    ] {
        let rejection = state.apply(&command).unwrap_err().to_string();
        assert!(
            rejection.ends_with("has feature level 2: install Blixard 0.2.0 or newer"),
            "{rejection}"
        );
    }
    state
        .apply(&admit(Node {
            version: "0.2.0".into(),
            ..node(4, 4)
        }))
        .unwrap();
}

#[test]
fn commands_of_newer_releases_are_not_read_in_part() {
    let decode = |change: &str| {
        let text = format!(
            "\x02{{\"request\":null,\"at\":2000,\"by\":{{\"node\":1}},\"change\":{change}}}"
        );
        Command::decode(text.as_bytes())
    };
    assert_eq!(decode(r#"{"raise_level":{"level":2}}"#), Ok(raise()));
    for change in [
        r#"{"raise_level":{"level":200}}"#,
        r#"{"raise_level":{"level":2,"new":1}}"#,
        r#"{"new":{}}"#,
    ] {
        assert!(
            matches!(decode(change), Err(DecodeError::Unknown(_))),
            "{change}"
        );
    }
    let old_kind = decode(r#"{"remove_node":{"node":2,"force":false}}"#);
    let new_kind = Command::decode(&postcard::to_vec(&(1_u8, raise())).unwrap());
    for in_wrong_format in [old_kind, new_kind] {
        assert!(
            matches!(in_wrong_format, Err(DecodeError::Damaged(_))),
            "{in_wrong_format:?}"
        );
    }
}

#[test]
fn sections_follow_the_state_of_format_1() {
    let state = at_level_2();
    let old = State {
        level: FeatureLevel::FIRST,
        ..state.clone()
    }
    .encode();
    let with = |sections: &[u8]| [&[2], &old[1..], sections].concat();
    assert_eq!(state.encode(), with(b"\x01\x05level\x012"));
    for sections in [
        &b"\x02\x05level\x012\x03new\x02{}"[..],
        b"\x01\x05level\x03200",
    ] {
        assert!(
            matches!(State::decode(&with(sections)), Err(DecodeError::Unknown(_))),
            "{sections:?}"
        );
    }
    for sections in [
        &b""[..],
        b"\x00",
        b"\x01\x05level\x022",
        b"\x01\x05level\x012\x00",
    ] {
        assert!(
            matches!(State::decode(&with(sections)), Err(DecodeError::Damaged(_))),
            "{sections:?}"
        );
    }
}

/// An older release then asks for the newer version, and does not report a damaged file.
#[test]
fn the_state_of_each_level_has_a_format_of_its_own() {
    let mut state = cluster(1);
    state
        .apply(&update(&state, 1, env!("CARGO_PKG_VERSION")))
        .unwrap();
    while let Some(level) = state.plan_level() {
        state
            .apply(&by_node(1, Change::RaiseLevel { level }))
            .unwrap();
        assert_eq!(state.encode()[0], level.number());
        assert_eq!(State::decode(&state.encode()).as_ref(), Ok(&state));
    }
    assert_eq!(state.level, FeatureLevel::LATEST);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn invariants_and_snapshots_hold_after_a_rise(steps in steps(80)) {
        let mut state = at_level_2();
        let mut at = 10_000;
        for step in steps {
            let _ = state.apply(&step.command(&state, &mut at));
            prop_assert_eq!(state.check(), Ok(()));
        }
        prop_assert_eq!(State::decode(&state.encode()), Ok(state));
    }
}
