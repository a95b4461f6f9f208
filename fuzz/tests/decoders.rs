//! Checks the properties of every decoder on its corpus, on mutated examples and on random bytes.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use fuzz::{TARGETS, Target};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

/// Limits for a corpus, because people read it and every clone contains it. The largest corpus has an example of each
/// request of the control API.
const CORPUS_FILES_MAX: usize = 160;
const CORPUS_FILE_BYTES_MAX: usize = 2048;
/// Number of leading positions of an example that are changed one by one. The bytes after them are similar.
const CHANGED_BYTES_MAX: usize = 256;
/// Twice the memory limit of a decoder that keeps only a part of its input.
const ENDLESS_BYTES: usize = 16 << 20;

fn folder(target: &Target) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("corpus")
        .join(target.name)
}

fn corpus(target: &Target) -> BTreeMap<String, Vec<u8>> {
    let files = std::fs::read_dir(folder(target))
        .unwrap_or_else(|error| panic!("{}: {error}", target.name));
    let files = files.map(|file| file.unwrap().path());
    files
        .map(|path| {
            (
                path.file_name().unwrap().to_str().unwrap().to_owned(),
                std::fs::read(&path).unwrap(),
            )
        })
        .collect()
}

/// Checks that the decoders accept all examples. Otherwise the other tests would only try inputs that fail at once.
#[test]
fn examples_are_accepted() {
    for target in TARGETS {
        for (name, bytes) in (target.examples)() {
            let decoded = target.decode(&bytes);
            assert!(
                decoded.is_ok(),
                "{} {name}: {}",
                target.name,
                decoded.unwrap_err()
            );
        }
    }
}

/// With `BLIXARD_BLESS` set, this test writes the corpora again from the examples. Files whose names begin with
/// `found-` come from fuzzing and stay. The decoders must accept all other files, because a corpus in an old encoding
/// is of no use.
#[test]
fn corpora_are_small_and_pass_all_checks() {
    for target in TARGETS {
        if std::env::var_os("BLIXARD_BLESS").is_some() {
            std::fs::create_dir_all(folder(target)).unwrap();
            for name in corpus(target)
                .into_keys()
                .filter(|name| !name.starts_with("found-"))
            {
                std::fs::remove_file(folder(target).join(name)).unwrap();
            }
            for (name, bytes) in (target.examples)() {
                std::fs::write(folder(target).join(name), bytes).unwrap();
            }
        }
        let corpus = corpus(target);
        assert!(
            (1..CORPUS_FILES_MAX).contains(&corpus.len()),
            "{}: {} files",
            target.name,
            corpus.len()
        );
        for (name, bytes) in &corpus {
            assert!(
                bytes.len() <= CORPUS_FILE_BYTES_MAX,
                "{} {name}: {} bytes",
                target.name,
                bytes.len()
            );
            target.check(bytes);
            if !name.starts_with("found-")
                && let Err(error) = target.decode(bytes)
            {
                let advice = "set BLIXARD_BLESS=1 to write the corpora again";
                panic!(
                    "{} {name} is in the corpus, but is rejected ({error}): {advice}",
                    target.name
                );
            }
        }
    }
}

/// Compares the examples with the paths, queries and bodies in the OpenAPI document. It comes from the same table as
/// the router.
#[test]
fn requests_with_content_have_an_example() {
    let requests = TARGETS
        .iter()
        .find(|target| target.name == "request")
        .unwrap();
    let examples: Vec<String> = (requests.examples)()
        .into_iter()
        .map(|(_, bytes)| String::from_utf8_lossy(&bytes).into_owned())
        .collect();
    let mut missing = vec![];
    let document = blixard_node::api::openapi();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let parameters = operation["parameters"].as_array().unwrap();
            let has_query = parameters
                .iter()
                .any(|parameter| parameter["in"] == "query");
            let takes_json = operation["requestBody"]["content"]
                .get("application/json")
                .is_some();
            let is_it = |example: &String| {
                let mut words = example.split(' ');
                let is_method = words
                    .next()
                    .is_some_and(|word| word.eq_ignore_ascii_case(method));
                let (asked, query) = words
                    .next()
                    .map(|word| word.split_once('?').unwrap_or((word, "")))
                    .unwrap();
                let asked: Vec<&str> = asked.split('/').collect();
                let path: Vec<&str> = path.split('/').collect();
                is_method
                    && has_query != query.is_empty()
                    && asked.len() == path.len()
                    && asked
                        .iter()
                        .zip(path)
                        .all(|(asked, part)| part.starts_with('{') || *asked == part)
            };
            if (has_query || takes_json) && !examples.iter().any(is_it) {
                missing.push(format!("{method} {path}"));
            }
        }
    }
    assert!(missing.is_empty(), "no example for {}", missing.join(", "));
}

#[test]
fn every_corpus_has_a_target() {
    let folders =
        std::fs::read_dir(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("corpus")).unwrap();
    let mut folders: Vec<String> = folders
        .map(|folder| folder.unwrap().file_name().into_string().unwrap())
        .collect();
    folders.sort();
    assert_eq!(
        folders,
        TARGETS.iter().map(|target| target.name).collect::<Vec<_>>()
    );
}

#[test]
fn truncated_examples_are_rejected_unless_the_format_is_open_ended() {
    // All other formats contain their length or close what they open.
    let open_ended = [
        "backup_list",
        "compose",
        "config",
        "container_layer",
        "disk",
        "foreign_vm",
        "guest_agent",
        "guest_dhcp",
        "hop_frames",
        "kernel",
        "monitor",
        "plugin",
        "raft_append",
        "raft_stream",
        "request",
        "screen",
        "terminal",
        "ticket_content",
    ];
    for target in TARGETS
        .iter()
        .filter(|target| !open_ended.contains(&target.name))
    {
        let accepted = (target.examples)()
            .into_iter()
            .filter(|(_, bytes)| target.decode(bytes).is_ok());
        for (name, bytes) in accepted {
            for cut in 0..bytes.len() {
                assert!(
                    target.decode(&bytes[..cut]).is_err(),
                    "{} {name}, cut at {cut}, is accepted",
                    target.name
                );
            }
        }
    }
}

/// A mutation of an input.
#[derive(Debug, Clone)]
enum Mutation {
    Set(prop::sample::Index, u8),
    Insert(prop::sample::Index, Vec<u8>),
    Remove(prop::sample::Index, u8),
    Repeat(prop::sample::Index, u8),
    Cut(prop::sample::Index),
}

fn mutations() -> impl Strategy<Value = Vec<Mutation>> {
    let index = any::<prop::sample::Index>;
    let mutation = prop_oneof![
        4 => (index(), prop_oneof![any::<u8>(), Just(0xff), Just(0x80), Just(0)]).prop_map(|(at, to)| Mutation::Set(at, to)),
        2 => (index(), prop::collection::vec(any::<u8>(), 1..9)).prop_map(|(at, bytes)| Mutation::Insert(at, bytes)),
        2 => (index(), 1_u8..9).prop_map(|(at, count)| Mutation::Remove(at, count)),
        1 => (index(), 1_u8..65).prop_map(|(at, count)| Mutation::Repeat(at, count)),
        1 => index().prop_map(Mutation::Cut),
    ];
    prop::collection::vec(mutation, 1..6)
}

fn mutated(mut input: Vec<u8>, mutations: &[Mutation]) -> Vec<u8> {
    for mutation in mutations.iter() {
        let Some(last) = input.len().checked_sub(1) else {
            break;
        };
        let place = |index: &prop::sample::Index| index.index(last + 1);
        match mutation {
            Mutation::Set(at, to) => input[place(at)] = *to,
            Mutation::Insert(at, bytes) => {
                drop(input.splice(place(at)..place(at), bytes.iter().copied()))
            }
            Mutation::Remove(at, count) => {
                drop(input.drain(place(at)..(place(at) + usize::from(*count)).min(last + 1)))
            }
            Mutation::Repeat(at, count) => {
                let piece =
                    input[place(at)..(place(at) + usize::from(*count)).min(last + 1)].repeat(3);
                drop(input.splice(place(at)..place(at), piece));
            }
            Mutation::Cut(at) => input.truncate(place(at)),
        }
    }
    input
}

/// Calls `try_one` for each target, and fails with the names of all broken targets. Their panic messages are printed
/// before.
fn check_all_targets(try_one: impl Fn(&Target)) {
    let is_broken = |target: &&Target| catch_unwind(AssertUnwindSafe(|| try_one(target))).is_err();
    let broken: Vec<&str> = TARGETS
        .iter()
        .filter(is_broken)
        .map(|target| target.name)
        .collect();
    assert!(broken.is_empty(), "broken: {}", broken.join(", "));
}

/// Number of inputs for each target.
const CASES: u32 = 512;

/// Runs each target on its own random inputs, so that proptest shrinks a failing input for that target. Fails with the
/// names of all broken targets.
fn try_all(inputs: impl Fn(&Target) -> BoxedStrategy<Vec<u8>>) {
    let broken = TARGETS.iter().filter_map(|target| {
        let config = ProptestConfig {
            cases: CASES,
            failure_persistence: None,
            ..ProptestConfig::default()
        };
        let tried = TestRunner::new(config).run(&inputs(target), |input| {
            target.check(&input);
            Ok(())
        });
        Some(format!("{}: {}", target.name, tried.err()?))
    });
    let broken: Vec<String> = broken.collect();
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

#[test]
fn mutated_examples_pass_all_checks() {
    try_all(|target| {
        let example = prop::sample::select((target.examples)()).prop_map(|(_, example)| example);
        (example, mutations())
            .prop_map(|(example, mutations)| mutated(example, &mutations))
            .boxed()
    });
}

#[test]
fn random_bytes_pass_all_checks() {
    try_all(|_| prop::collection::vec(any::<u8>(), 0..512).boxed());
}

/// Tries small inputs that request much memory: deeply nested JSON and TOML, endless numbers, and lists that claim a
/// huge length.
#[test]
fn small_inputs_cannot_request_much_memory() {
    let nested = |open: &str, close: &str| open.repeat(100_000) + &close.repeat(100_000);
    let inputs: Vec<Vec<u8>> = vec![
        nested("[", "]").into(),
        nested("{\"a\":", "}").into(),
        ("a = ".to_owned() + &nested("[", "]")).into(),
        ("a".to_owned() + &".a".repeat(100_000) + " = 1").into(),
        ("[".to_owned() + &"a.".repeat(100_000) + "a]").into(),
        "1".repeat(1_000_000).into(),
        ("1e".to_owned() + &"9".repeat(1_000_000)).into(),
        vec![0xff; 1_000_000],
        vec![b'a'; ENDLESS_BYTES],
    ];
    // This is the longest length that postcard can encode, at each position of each example.
    check_all_targets(|target| {
        for (_, example) in (target.examples)() {
            for at in 0..example.len().min(CHANGED_BYTES_MAX) {
                let mut claiming = example.clone();
                drop(claiming.splice(at..=at, [0xff, 0xff, 0xff, 0xff, 0x0f]));
                target.check(&claiming);
            }
        }
        inputs.iter().for_each(|input| target.check(input));
    });
}

/// Changes single bytes by one, which finds limits that are wrong by one.
#[test]
fn examples_with_a_byte_off_by_one_pass_all_checks() {
    check_all_targets(|target| {
        for (_, example) in (target.examples)() {
            for at in 0..example.len().min(CHANGED_BYTES_MAX) {
                for by in [1, u8::MAX] {
                    let mut off = example.clone();
                    off[at] = off[at].wrapping_add(by);
                    target.check(&off);
                }
            }
        }
    });
}
