//! Walks all refusals of all topics.
//!
//! Each line of `refusals.txt` has a refusal with values, its code, and the variant and the sentence that the state
//! stores for it below feature level 5. No such variant or sentence may ever change.

use std::collections::BTreeSet;

use blixard_core::{Change, ErrorCode, FeatureLevel, Refusal, Rejection, State};
use serde_json::{Value, json};

use crate::disks::raise_to;
use crate::generator::{by_user, cluster};
use crate::storage::{define, disk};

/// Codes that the name of a refusal decides, whatever its topic.
const CODES_BY_NAME: [(&str, ErrorCode); 6] = [
    ("port_taken", ErrorCode::PortTaken),
    ("name_taken", ErrorCode::NameTaken),
    ("not_found", ErrorCode::NotFound),
    ("in_use", ErrorCode::InUse),
    ("limit_reached", ErrorCode::LimitReached),
    ("not_running", ErrorCode::NotRunning),
];

struct Example {
    topic: String,
    name: String,
    refusal: Refusal,
    code: ErrorCode,
    released: Rejection,
}

fn examples() -> Vec<Example> {
    include_str!("refusals.txt").lines().map(example).collect()
}

fn example(line: &'static str) -> Example {
    let (values, rest) = line.split_once(" | ").unwrap();
    let (code, rest) = rest.split_once(" | ").unwrap();
    let (variant, sentence) = rest.split_once(" | ").unwrap();
    let values: Value = serde_json::from_str(values).unwrap();
    let topic = variant_of(&values);

    Example {
        name: variant_of(&values[&topic]),
        topic,
        refusal: serde_json::from_value(values).unwrap_or_else(|error| panic!("{line}: {error}")),
        code: serde_json::from_value(json!(code)).unwrap(),
        released: serde_json::from_value(json!({ variant: sentence })).unwrap(),
    }
}

fn variant_of(value: &Value) -> String {
    match value.as_object() {
        Some(object) => object.keys().next().unwrap().clone(),
        None => value.as_str().unwrap().to_owned(),
    }
}

/// Returns the variants that a decoder lists when it meets the unknown variant `?` in a refusal.
fn variants_in_place_of_unknown(refusal: Value) -> Vec<String> {
    let error = serde_json::from_value::<Refusal>(refusal)
        .unwrap_err()
        .to_string();
    let quoted = error.split('`').skip(1).step_by(2);
    quoted
        .filter(|name| *name != "?")
        .map(str::to_owned)
        .collect()
}

#[test]
fn each_refusal_has_an_example() {
    let mut all = BTreeSet::new();
    for topic in variants_in_place_of_unknown(json!("?")) {
        for name in variants_in_place_of_unknown(json!({ topic.as_str(): "?" })) {
            all.insert((topic.clone(), name));
        }
    }

    let listed = examples()
        .into_iter()
        .map(|example| (example.topic, example.name));
    assert_eq!(BTreeSet::from_iter(listed), all);
}

#[test]
fn the_same_mistake_has_the_same_code_and_a_next_step_in_each_topic() {
    for Example {
        topic,
        name,
        refusal,
        code,
        ..
    } in examples()
    {
        assert_eq!(refusal.code(), code, "{topic} {name}");

        // Clients have had a code of its own for a missing image since release 0.4.0.
        let code = if code == ErrorCode::ImageNotFound {
            ErrorCode::NotFound
        } else {
            code
        };
        if let Some((_, expected)) = CODES_BY_NAME.iter().find(|(part, _)| name.contains(part)) {
            assert_eq!(code, *expected, "{topic} {name}");
        }
        if code != ErrorCode::Conflict {
            assert!(refusal.next_step().is_some(), "{topic} {name}");
        }
    }
}

#[test]
fn each_refusal_keeps_its_released_sentence() {
    for example in examples() {
        let released = Rejection::Refused(example.refusal).into_released();
        assert_eq!(released, example.released);
    }
}

#[test]
fn each_refusal_can_show_the_names_of_its_hosts() {
    for example in examples() {
        let explanation = Rejection::Refused(example.refusal).explain();
        for text in [Some(explanation.message), explanation.next_step]
            .into_iter()
            .flatten()
        {
            let named = text.with_names(|_| Some("rack"));
            let has_number = named
                .split("node ")
                .skip(1)
                .any(|rest| rest.starts_with(char::is_numeric));
            assert!(!has_number && !named.contains("node rack"), "{named}");
        }
    }
}

/// Returns a cluster at a level that has just rejected a second volume of one name, with that rejection.
fn cluster_after_a_taken_name(level: FeatureLevel) -> (State, Rejection) {
    let mut state = cluster(1);
    raise_to(&mut state, level);
    let mut change = define(1, 100, 0);
    state.apply(&by_user(0, change.clone())).unwrap();

    if let Change::DefineVolume { id, .. } = &mut change {
        *id = disk(2);
    }
    let rejection = state.apply(&by_user(0, change)).unwrap_err();
    (state, rejection)
}

#[test]
fn the_state_stores_a_sentence_below_level_five_and_then_the_variant() {
    let (state, rejection) = cluster_after_a_taken_name(FeatureLevel::FOURTH);
    let sentence = "a volume named v1 exists already: choose another name";
    assert_eq!(rejection, Rejection::Impossible(sentence.to_owned()));
    assert_eq!(
        state.audit.entries.back().unwrap().rejection,
        Some(rejection)
    );

    let (state, rejection) = cluster_after_a_taken_name(FeatureLevel::FIFTH);
    assert!(
        matches!(&rejection, Rejection::Refused(refusal) if refusal.code() == ErrorCode::NameTaken)
    );
    assert_eq!(
        state.audit.entries.back().unwrap().rejection,
        Some(rejection)
    );
}

#[test]
fn a_snapshot_of_the_state_keeps_each_refusal() {
    let (mut state, _) = cluster_after_a_taken_name(FeatureLevel::FIFTH);
    for example in examples() {
        let entry = state.audit.entries.back_mut().unwrap();
        entry.rejection = Some(Rejection::Refused(example.refusal));

        let decoded = State::decode(&state.encode());
        assert_eq!(
            decoded.as_ref(),
            Ok(&state),
            "{} {}",
            example.topic,
            example.name
        );
    }
}
