//! Compares the program with the promises of earlier releases: commands, exit codes, output, settings, metrics, and the
//! control API.
//!
//! Each release has a folder in `tests/released/` with what it has added. Each line of a file has a subject and the
//! promises about it. A promise that begins with `required` names what callers must give; a later release must not
//! require more. If a test fails, restore what is missing, for example as an alias. The help need not show
//! it: a command line that uses it proves it too.
//!
//! To record a release, make its folder, and write its new settings, exit codes and command lines there by hand. Then
//! run `BLIXARD_RECORD=SOURCE cargo test -p blixard --test released`. SOURCE is the absolute path of the release's
//! source tree, with its program in `target/debug`. The tests then check that program in place of today's. They write
//! its new commands, metrics and API fields, and the results of command lines that have none yet.

#![allow(clippy::unwrap_used)]

#[path = "released/api_reader.rs"]
mod api_reader;
#[allow(dead_code, reason = "each test program uses its own part of it")]
mod program;
#[path = "cli/test_node.rs"]
#[allow(
    dead_code,
    unused_imports,
    reason = "each test program uses its own part of it"
)]
mod test_node;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::Value;

use api_reader::ApiReader;
use test_node::{CommandResult, Node, TestEnv, eventually, free_address};

/// Promises about one subject, such as a command or a metric.
type Promises = BTreeSet<String>;

/// Prefix of promises about what callers must give.
const REQUIRED: &str = "required ";

/// Versions of the releases, oldest first. When a release is recorded, it is the last one.
const RELEASES: [&str; 4] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0"];

fn path_of(release: &str, file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/released")
        .join(release)
        .join(file)
}

/// Returns the source tree of the release that is being recorded.
fn recorded_source() -> Option<PathBuf> {
    std::env::var_os("BLIXARD_RECORD").map(PathBuf::from)
}

/// Creates an environment with today's program, or with that of the release that is being recorded.
fn test_env() -> TestEnv {
    let Some(source) = recorded_source() else {
        return TestEnv::new();
    };
    let env = TestEnv::with_program(source.join("target/debug/blixard").to_str().unwrap());
    let version = env.run(&["--version"]).ends_with(0).stdout;
    assert_eq!(
        version.split_whitespace().nth(1),
        RELEASES.last().copied(),
        "only the last of RELEASES is recorded"
    );
    env
}

/// Reads a file of promises from the folder of each release.
fn read(releases: &[&str], file: &str) -> Vec<(String, Promises)> {
    let parse = |line: &str| {
        let (subject, promises) = line
            .split_once(": ")
            .unwrap_or((line.trim_end_matches(':'), ""));
        let promises = promises.split("; ").filter(|promise| !promise.is_empty());
        (subject.to_owned(), promises.map(str::to_owned).collect())
    };
    let texts: Vec<String> = releases
        .iter()
        .map(|release| std::fs::read_to_string(path_of(release, file)).unwrap())
        .collect();
    texts
        .iter()
        .flat_map(|text| text.lines())
        .filter(|line| !line.starts_with('#'))
        .map(parse)
        .collect()
}

/// Returns a line of a file of promises.
fn line_of(subject: &str, promises: &Promises) -> String {
    let promises: Vec<&str> = promises.iter().map(String::as_str).collect();
    format!("{subject}: {}", promises.join("; "))
        .trim_end()
        .to_owned()
        + "\n"
}

fn is_requirement(promise: &&String) -> bool {
    promise.starts_with(REQUIRED)
}

/// Adds up the lines of several releases. A release may require less, so the last line of a subject has all its
/// requirements.
fn merged(lines: Vec<(String, Promises)>) -> BTreeMap<String, Promises> {
    let mut all: BTreeMap<String, Promises> = BTreeMap::new();
    for (subject, added) in lines {
        let promises = all.entry(subject).or_default();
        promises.retain(|promise| !is_requirement(&promise));
        promises.extend(added);
    }
    all
}

/// Returns the lines that [`merged`] needs to get from the earlier promises to those of a new release.
fn additions(
    earlier: &BTreeMap<String, Promises>,
    new: BTreeMap<String, Promises>,
) -> Vec<(String, Promises)> {
    let added = |(subject, mut promises): (String, Promises)| {
        if let Some(known) = earlier.get(&subject) {
            if *known == promises {
                return None;
            }
            promises.retain(|promise| is_requirement(&promise) || !known.contains(promise));
        }
        Some((subject, promises))
    };
    new.into_iter().filter_map(added).collect()
}

/// Returns the promises about a subject that do not hold today.
fn broken(subject: &str, released: &Promises, today: &Promises) -> Vec<String> {
    let missing = released
        .difference(today)
        .filter(|promise| !is_requirement(promise));
    // A command may stop requiring a flag. Flags come first in its usage line.
    let was_required_once = |promise: &&String| {
        let rest = promise.trim_end_matches("...").trim_start_matches(REQUIRED);
        let mut before = released
            .iter()
            .filter_map(|promise| promise.strip_prefix(REQUIRED));
        before.any(|before| {
            before == rest || before.starts_with("--") && before.splitn(3, ' ').nth(2) == Some(rest)
        })
    };
    let added = today
        .difference(released)
        .filter(|promise| is_requirement(promise) && !was_required_once(promise));
    let missing = missing.map(|promise| format!("{subject}: missing: {promise}"));
    missing
        .chain(added.map(|promise| format!("{subject}: newly {promise}")))
        .collect()
}

#[track_caller]
fn assert_none(file: &str, broken: &[String]) {
    assert!(
        broken.is_empty(),
        "the program breaks promises in tests/released/*/{file}:\n{}",
        broken.join("\n")
    );
}

/// Compares a file with today's promises. Writes the file of a release that is being recorded.
#[track_caller]
fn check(file: &str, today: BTreeMap<String, Promises>) {
    let recorded = RELEASES
        .split_last()
        .filter(|_| recorded_source().is_some());
    let released = merged(read(
        recorded.map_or(&RELEASES, |(_, earlier)| earlier),
        file,
    ));
    assert!(!released.is_empty(), "{file} is empty");
    let broken_about = |(subject, promises): (&String, &Promises)| match today.get(subject) {
        Some(now) => broken(subject, promises, now),
        None => vec![format!("{subject}: missing")],
    };
    assert_none(
        file,
        &released.iter().flat_map(broken_about).collect::<Vec<_>>(),
    );

    if let Some((release, _)) = recorded {
        let mut text = format!(
            "# Additions of release {release}, recorded from it. Never remove or change any.\n"
        );
        text.extend(
            additions(&released, today)
                .iter()
                .map(|(subject, promises)| line_of(subject, promises)),
        );
        std::fs::write(path_of(release, file), text).unwrap();
    }
}

#[test]
fn broken_promises_are_found() {
    let promises = |text: &str| -> Promises { text.split("; ").map(str::to_owned).collect() };
    let released = promises("--force; --node <N>; required <NAME>");
    let today = promises("--force; --node <NODE>; required <NAME> <NODE>");
    assert_eq!(
        broken("vm", &released, &today),
        [
            "vm: missing: --node <N>",
            "vm: newly required <NAME> <NODE>"
        ]
    );
    assert!(broken("vm", &released, &promises("--all; --force; --node <N>")).is_empty());
    let with_flag = promises("required --image <NAME> <NAME>");
    let without = promises("required <NAME>");
    assert_eq!(
        (
            broken("vm", &with_flag, &without).len(),
            broken("vm", &without, &with_flag).len()
        ),
        (0, 1)
    );
}

#[test]
fn a_release_adds_promises_and_replaces_requirements() {
    let line = |subject: &str, text: &str| {
        (
            subject.to_owned(),
            text.split("; ").map(str::to_owned).collect(),
        )
    };
    let first = vec![
        line("node", "--id <ID>; required --id <ID>"),
        line("vm", "--force"),
        line("doc", "--all"),
    ];
    let second = merged(vec![
        line("node", "--id <ID>; --witness"),
        line("vm", "--force"),
        line("doc", "--all; -n"),
    ]);

    let added = additions(&merged(first.clone()), second.clone());
    assert_eq!(added, [line("doc", "-n"), line("node", "--witness")]);
    assert_eq!(merged([first, added].concat()), second);
}

fn help(env: &TestEnv, arguments: &[&str]) -> String {
    CommandResult::of(env.command(arguments).arg("--help").output().unwrap())
        .ends_with(0)
        .stdout
}

/// Returns the entries of all sections in a help text: the name in the first column, and all lines.
fn entries(help: &str) -> Vec<(&str, String)> {
    let sections = help.split("\nExamples:\n").next().unwrap();
    let lines = sections
        .lines()
        .skip_while(|line| !line.starts_with("Usage:"));
    let mut found: Vec<(&str, String)> = Vec::new();
    for line in lines.filter(|line| line.is_empty() || line.starts_with(' ')) {
        let text = line.trim_start();
        let indent = line.len() - text.len();
        // Flags without a short form are indented further, by the width of one.
        if indent == 2 || indent == 6 && text.starts_with("--") {
            found.push((text.split("  ").next().unwrap(), text.to_owned()));
        } else if let Some((_, lines)) = found.last_mut() {
            *lines += "\n";
            *lines += text;
        }
    }
    found
}

/// Returns the possible values in the help of an argument: in a list, or in brackets.
fn possible_values(help: &str) -> Vec<&str> {
    let listed = help
        .lines()
        .filter_map(|line| line.strip_prefix("- ")?.split(':').next());
    let bracket = help
        .split_once("[possible values: ")
        .and_then(|(_, values)| values.split(']').next());
    listed
        .chain(
            bracket
                .into_iter()
                .flat_map(|values| values.split(',').map(str::trim)),
        )
        .collect()
}

/// Adds the promises about a command, as `blixard vm list`, and about all commands below it.
fn add_commands(env: &TestEnv, name: &str, found: &mut BTreeMap<String, Promises>) {
    let help = help(env, &name.split(' ').skip(1).collect::<Vec<_>>());
    // An alias shows the usage of its command, whose name has as many words.
    let usage = help.lines().find_map(|line| line.strip_prefix("Usage: "));
    let usage = usage.unwrap().splitn(name.split(' ').count() + 1, ' ');
    let usage = usage.skip(name.split(' ').count()).collect::<String>();
    // An optional part may have two words, as `[-- <COMMAND>...]`.
    let is_optional = |word: &&str| word.starts_with('[') || word.ends_with(']');
    let required: Vec<&str> = usage
        .split_whitespace()
        .filter(|word| !is_optional(word))
        .collect();
    let promises = found.entry(name.to_owned()).or_default();
    if !required.is_empty() {
        promises.insert(format!("{REQUIRED}{}", required.join(" ")));
    }
    let is_argument = |(name, _): &(&str, String)| name.starts_with(['-', '<', '[']);
    let (arguments, verbs): (Vec<_>, Vec<_>) = entries(&help).into_iter().partition(is_argument);
    for (argument, text) in arguments {
        let short = argument.split([',', ' ']).next().unwrap();
        promises.extend(
            possible_values(&text)
                .into_iter()
                .map(|value| format!("{short}={value}")),
        );
        // An argument that may be repeated may also be given once.
        promises.extend([argument, argument.trim_end_matches("...")].map(str::to_owned));
    }
    for (verb, text) in verbs.into_iter().filter(|(verb, _)| *verb != "help") {
        let inner = format!("{name} {verb}");
        add_commands(env, &inner, found);
        // The help shows `[alias: ls]` or `[aliases: ls, l]`, possibly on two lines.
        let text = text.replace('\n', " ");
        let aliases = text
            .split_once("[alias")
            .and_then(|(_, rest)| rest.split(']').next()?.split_once(": "));
        let aliases = aliases
            .into_iter()
            .flat_map(|(_, aliases)| aliases.split(", "));
        found
            .entry(inner)
            .or_default()
            .extend(aliases.map(|alias| format!("alias {alias}")));
    }
}

/// Arguments that the help now calls by another word. The earlier flag is tried separately.
const RENAMED_PLACEHOLDERS: [(&str, &str); 4] = [
    ("<NODE>", "<HOST>"),
    ("[NODE]", "[HOST]"),
    ("<NODE|ZONE>", "<HOST|ZONE>"),
    ("--as <", "--name <"),
];

/// Returns true if a command takes what a release has promised, although its help does not show that in these words.
fn still_takes(env: &TestEnv, command: &str, promise: &str, shown: &Promises) -> bool {
    let words = Vec::from_iter(command.split(' ').skip(1));
    let run = |more: &[&str]| env.run(&[&words, more].concat());
    if let Some(alias) = promise.strip_prefix("alias ") {
        let by_alias = env.run(&[&words[..words.len() - 1], &[alias, "--help"]].concat());
        return by_alias.code == 0 && by_alias.stdout == help(env, &words);
    }
    if !promise.starts_with('-') {
        // An argument may have become optional.
        let renamed = with_todays_placeholders(promise);
        return shown.contains(&renamed)
            || shown.contains(&renamed.replace('<', "[").replace('>', "]"));
    }

    let (flags, placeholder) = promise.split_once(" <").unwrap_or((promise, ""));
    flags.split(", ").all(|flag| match flag.split_once("[=") {
        Some((flag, _)) => {
            run(&[flag, "--help"]).code == 0 && run(&[&format!("{flag}=off"), "--help"]).code == 0
        }
        None if placeholder.is_empty() => run(&[flag, "--help"]).code == 0,
        None => run(&[flag]).stderr.contains("a value is required for"),
    })
}

fn with_todays_placeholders(promise: &str) -> String {
    let rename = |text: String, (old, new): &(&str, &str)| text.replace(old, new);
    RENAMED_PLACEHOLDERS.iter().fold(promise.to_owned(), rename)
}

#[test]
fn commands_and_flags_still_exist() {
    let env = test_env();
    let mut today = BTreeMap::new();
    add_commands(&env, "blixard", &mut today);

    let releases = &RELEASES[..RELEASES.len() - usize::from(recorded_source().is_some())];
    for (command, promises) in merged(read(releases, "commands.txt")) {
        if !today.contains_key(&command) {
            // This fails for a command that is gone, and not just hidden.
            add_commands(&env, &command, &mut today);
        }
        let shown = today.get_mut(&command).unwrap();
        for promise in promises.difference(&shown.clone()) {
            let holds = match is_requirement(&promise) {
                true => shown.remove(&with_todays_placeholders(promise)),
                false => still_takes(&env, &command, promise, shown),
            };
            if holds {
                shown.insert(promise.clone());
            }
        }
    }
    check("commands.txt", today);
}

#[test]
fn a_flag_that_is_gone_is_told_from_a_hidden_one() {
    let env = test_env();
    let takes = |command, promise| still_takes(&env, command, promise, &Promises::new());
    assert!(takes("blixard vm stop", "--timeout <TIME>") && takes("blixard share", "--list"));
    for gone in [
        "--patience <TIME>",
        "--force <TIME>",
        "--timeout",
        "-x, --force",
        "--force[=<on|off>]",
        "-o=xml",
        "alias rm",
        "<VM>",
    ] {
        assert!(!takes("blixard vm stop", gone), "{gone}");
    }
}

#[test]
fn exit_codes_still_exist() {
    let help = help(&test_env(), &[]);
    let lines = help.split_once("Exit codes:\n").unwrap().1.lines();
    let today: BTreeSet<&str> = lines
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    let released = read(&RELEASES, "exit-codes.txt");
    let gone = released
        .iter()
        .filter(|(code, _)| !today.contains(code.as_str()));
    assert_none(
        "exit-codes.txt",
        &gone
            .map(|(code, _)| format!("{code}: missing"))
            .collect::<Vec<_>>(),
    );
}

/// Adds the fields of a JSON value, with their types.
fn add_fields(path: &str, value: &Value, found: &mut Promises) {
    let kind = match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                let path = if path.is_empty() {
                    name.clone()
                } else {
                    format!("{path}.{name}")
                };
                add_fields(&path, field, found);
            }
            return;
        }
        Value::Array(items) => {
            return items
                .iter()
                .for_each(|item| add_fields(&format!("{path}[]"), item, found));
        }
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
    };
    found.insert(format!("{path} {kind}"));
}

/// Starts another node of the cluster, without waiting for it.
fn join(env: &TestEnv, id: &str, cluster: &Node) -> Node {
    let address = free_address();
    let data_dir = format!("data{id}");
    let arguments = [
        "node",
        "--id",
        id,
        "--bind",
        &address,
        "--data-dir",
        &data_dir,
        "--hypervisor",
        "fake",
    ];
    let mut command = env.command(&arguments);
    let child = command
        .args(["--peers", &cluster.address])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    Node {
        child,
        address,
        registry: PathBuf::new(),
    }
}

/// Runs the command lines of `output.txt` in their order, release after release. They may begin with variables.
#[test]
fn command_lines_have_the_same_results() {
    let env = test_env();
    env.disk("disk.raw", 0);
    env.disk("big.raw", 1);
    env.disk("vm-100-disk-0.raw", 2);
    env.write(
        "100.conf",
        "name: imported\nmemory: 64\nsata0: lvm:vm-100-disk-0\n",
    );
    env.write(
        "vms.yaml",
        "vms:\n- name: applied\n  image: disk\n  memory: 64M\n",
    );
    for target in ["nas", "vault"] {
        std::fs::create_dir(env.path(target)).unwrap();
    }
    let first = env.node();
    let other = env.node_in("other");
    let second = join(&env, "2", &first);
    let _third = join(&env, "3", &first);
    eventually("three nodes", || {
        let ran = env.run(&["cluster", "status", "--addr", &first.address, "-o", "json"]);
        let count = |status: &Value| {
            status["nodes"]
                .as_array()
                .unwrap()
                .iter()
                .filter(|n| n["state"] == "ready")
                .count()
        };
        (ran.code == 0 && count(&ran.json()) == 3).then_some(())
    });
    let free = free_address();
    let folder = env.path("").display().to_string();
    let placeholders = [
        ("{node}", &first.address),
        ("{node2}", &second.address),
        ("{other}", &other.address),
        ("{free}", &free),
        ("{folder}", &folder),
    ];

    let mut results = Vec::new();
    let mut answer = Value::Null;
    for (line, promises) in read(&RELEASES, "output.txt") {
        let fill = |word: &str| {
            if let Some((name, value)) = placeholders.iter().find(|(name, _)| word.contains(name)) {
                return word.replace(name, value);
            }
            // `{/share/id}` is a field of the last answer.
            match word
                .strip_prefix('{')
                .and_then(|word| word.strip_suffix('}'))
            {
                Some(field) => {
                    let value = answer.pointer(field).and_then(Value::as_str);
                    value
                        .unwrap_or_else(|| panic!("{line}: {field} is not in {answer}"))
                        .to_owned()
                }
                None => word.to_owned(),
            }
        };
        let words: Vec<String> = line.split(' ').map(fill).collect();
        let (variables, arguments): (Vec<&str>, Vec<&str>) = words
            .iter()
            .map(String::as_str)
            .partition(|word| word.starts_with("BLIXARD_"));
        let mut command = env.command(&arguments);
        command.env("BLIXARD_NODE_ADDR", &first.address);
        command.envs(
            variables
                .iter()
                .filter_map(|variable| variable.split_once('=')),
        );
        let ran = CommandResult::of(command.output().unwrap());

        let mut today = Promises::from([format!("exit {}", ran.code)]);
        // A command prints one value for each VM that it names.
        for json in serde_json::Deserializer::from_str(&ran.stdout)
            .into_iter::<Value>()
            .map_while(Result::ok)
        {
            add_fields("", &json, &mut today);
            answer = json;
        }
        if promises.is_empty() {
            record_result(&line, &today);
        }
        let broken = broken(&line, &promises, &today);
        if !broken.is_empty() {
            results.extend(broken);
            results.push(format!("{ran:?}"));
        }
    }
    assert_none("output.txt", &results);
}

/// Writes the result of a command line that has none yet.
fn record_result(line: &str, result: &Promises) {
    assert!(
        recorded_source().is_some(),
        "output.txt has no result for `{line}`"
    );
    let path = path_of(RELEASES[RELEASES.len() - 1], "output.txt");
    let text = std::fs::read_to_string(&path).unwrap();
    let filled = text.replacen(
        &format!("\n{line}:\n"),
        &format!("\n{}", line_of(line, result)),
        1,
    );
    std::fs::write(path, filled).unwrap();
}

#[test]
fn api_routes_and_fields_still_exist() {
    let printed = test_env().run(&["api", "openapi"]).ends_with(0);
    check("api.txt", ApiReader::read(&printed.json()));
}

/// Compares the table in `docs/metrics.md`. Another test compares this table with the metrics of a cluster.
#[test]
fn metrics_still_exist() {
    let source =
        recorded_source().unwrap_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
    let page = std::fs::read_to_string(source.join("docs/metrics.md")).unwrap();
    let row = |line: &str| {
        let cells: Vec<&str> = line.strip_prefix("| `")?.split(" | ").collect();
        let [name, kind, labels, _meaning] = cells[..] else {
            return None;
        };
        let labels = labels.split(", ").filter(|label| !label.is_empty());
        let labels = labels.map(|label| format!("label {}", label.trim_matches('`')));
        Some((
            name.trim_end_matches('`').to_owned(),
            labels.chain([kind.to_owned()]).collect(),
        ))
    };
    check("metrics.txt", page.lines().filter_map(row).collect());
}

#[test]
fn settings_keep_their_names_and_defaults() {
    let env = test_env();
    // Returns the value and the origin of each setting.
    let show =
        |arguments: &[&str], variables: &[(String, &str)]| -> BTreeMap<String, (String, String)> {
            let mut command = env.command(&["config", "show", "-o", "json"]);
            // The test environment changes this default.
            command.env_remove("BLIXARD_TRASH_RESERVE_MAX_GIB");
            command
                .args(arguments)
                .envs(variables.iter().map(|(name, value)| (name, *value)));
            let settings = CommandResult::of(command.output().unwrap())
                .ends_with(0)
                .json();
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            let parse = |setting: &Value| {
                (
                    text(&setting["key"]),
                    (setting["value"].to_string(), text(&setting["origin"])),
                )
            };
            settings.as_array().unwrap().iter().map(parse).collect()
        };

    // Each line has the default, or an example for a setting without a default.
    let released = read(&RELEASES, "settings.txt");
    let settings: Vec<(&str, &str, &str)> = released
        .iter()
        .map(|(key, promises)| {
            let (kind, value) = promises.first().unwrap().split_once(' ').unwrap();
            (key.as_str(), kind, value)
        })
        .collect();
    let variable = |key: &str| format!("BLIXARD_{}", key.to_uppercase().replace('.', "_"));
    let variables: Vec<(String, &str)> = settings
        .iter()
        .map(|(key, _, value)| (variable(key), value.trim_matches(['"', '[', ']', '{', '}'])))
        .collect();
    let file: String = settings
        .iter()
        .map(|(key, _, value)| format!("{key} = {value}\n"))
        .collect();
    let file = env.write("blixard.toml", file);

    let defaults = show(&[], &[]);
    let from_variables = show(&[], &variables);
    let from_file = show(&["--config", &file], &[]);
    let mut broken = Vec::new();
    for (key, kind, value) in settings {
        if kind == "default" && defaults.get(key).is_none_or(|(now, _)| now != value) {
            broken.push(format!("{key}: the default is not {value}"));
        }
        for (shown, origin) in [
            (&from_variables, format!("environment {}", variable(key))),
            (&from_file, format!("file {file}")),
        ] {
            if shown.get(key).is_none_or(|(_, now)| *now != origin) {
                broken.push(format!("{key}: not set by {origin}"));
            }
        }
    }
    assert_none("settings.txt", &broken);
}
