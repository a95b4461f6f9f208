//! Replays logs that earlier releases have applied. Every command must have the same outcome and give the same state,
//! or nodes of two releases would disagree.
//!
//! A file in `tests/released/` has several logs, separated by empty lines. Each line has a command in hexadecimal, and
//! the beginning of a hash of its outcome, the snapshot and the digest after it. `BLIXARD_BLESS=1` records the file of
//! this release if there is none.

use std::collections::BTreeSet;
use std::path::Path;

use blixard_core::{Change, Command, Outcome, State};
use data_encoding::HEXLOWER;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;

use crate::generator::{by_node, steps, upgraded_prelude};

/// Number of generated logs in which a recording looks for new outcomes.
const LOGS_SEARCHED: usize = 400;

fn line(command: &Command, outcome: &Outcome, state: &State) -> String {
    let result = postcard::to_vec(&(outcome, state.encode(), state.digest())).unwrap();
    format!(
        "{} {}",
        HEXLOWER.encode(&command.encode()),
        &blake3::hash(&result).to_hex()[..8]
    )
}

/// Returns the variant of a change, and its inner variant if it has one, as in `Pool(Report`.
fn kind_of(change: &Change) -> String {
    let text = format!("{change:?}");
    let words = text.split(|letter: char| !letter.is_alphabetic());
    let variants = words.filter(|word| word.starts_with(char::is_uppercase));
    Vec::from_iter(variants.take(2)).join("(")
}

/// Generates logs, and keeps each up to its last outcome that is of a new kind.
fn record() -> String {
    let mut runner = TestRunner::deterministic();
    let mut seen = BTreeSet::new();
    let mut logs = Vec::new();
    for number in 0..LOGS_SEARCHED {
        let mut state = State::default();
        let mut at = 10_000;
        let mut lines = Vec::new();
        let mut kept = 0;
        for command in upgraded_prelude(3) {
            lines.push(line(&command, &state.apply(&command), &state));
        }
        // Random steps seldom reach the newest level, so every second log begins there.
        while number % 2 == 1
            && let Some(level) = state.plan_level()
        {
            let command = by_node(1, Change::RaiseLevel { level });
            lines.push(line(&command, &state.apply(&command), &state));
        }
        for step in steps(150).new_tree(&mut runner).unwrap().current() {
            let command = step.command(&state, &mut at);
            let mut next = state.clone();
            let outcome = next.apply(&command);
            let kind = match &outcome {
                Ok(_) => kind_of(&command.change),
                Err(rejection) => rejection
                    .to_string()
                    .split(' ')
                    .filter(|word| word.chars().all(char::is_alphabetic))
                    .collect(),
            };
            let is_new = seen.insert(kind);
            if is_new || outcome.is_ok() {
                state = next;
                lines.push(line(&command, &outcome, &state));
            }
            if is_new {
                kept = lines.len();
            }
        }
        if kept > 0 {
            logs.push(lines[..kept].join("\n") + "\n");
        }
    }
    logs.join("\n")
}

#[test]
fn logs_of_earlier_releases_give_the_same_outcomes_and_states() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
    let own = folder.join(concat!(env!("CARGO_PKG_VERSION"), ".log"));
    if std::env::var_os("BLIXARD_BLESS").is_some() && !own.exists() {
        std::fs::write(own, record()).unwrap();
    }
    assert!(
        ["0.1.0.log", "0.2.0.log", "0.3.0.log", "0.4.0.log"]
            .iter()
            .all(|file| folder.join(file).exists())
    );
    for path in std::fs::read_dir(folder)
        .unwrap()
        .map(|file| file.unwrap().path())
    {
        for log in std::fs::read_to_string(&path).unwrap().split("\n\n") {
            let mut state = State::default();
            for recorded in log.lines() {
                let bytes = HEXLOWER
                    .decode(recorded.split_once(' ').unwrap().0.as_bytes())
                    .unwrap();
                let command = Command::decode(&bytes).unwrap();
                let outcome = state.apply(&command);
                assert_eq!(
                    line(&command, &outcome, &state),
                    recorded,
                    "{path:?}: {command:?} gives {outcome:?}"
                );
            }
            assert_eq!(State::decode(&state.encode()), Ok(state));
        }
    }
}
