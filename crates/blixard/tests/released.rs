//! Compares the program with the promises of earlier releases: commands, exit codes, output, settings, metrics, and the
//! control API.
//!
//! The files in `tests/released/` list the promises, each line with a subject and the promises about it. A promise that
//! begins with `required` names what callers must give; a later release must not require more. If a test fails, restore
//! what is missing, for example as an alias.
//!
//! Before a release, `BLIXARD_BLESS=1 cargo test -p blixard --test released` adds the new commands, metrics and API
//! fields to the files. Add new settings, exit codes and output by hand.

#![allow(clippy::unwrap_used)]

#[allow(dead_code, reason = "each test program uses its own part of it")]
mod program;
#[path = "cli/test_node.rs"]
#[allow(dead_code, unused_imports, reason = "each test program uses its own part of it")]
mod test_node;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::Value;

use test_node::{CommandResult, Node, TestEnv, command, eventually, free_address};

/// Promises about one subject, such as a command or a metric.
type Promises = BTreeSet<String>;

/// Prefix of promises about what callers must give.
const REQUIRED: &str = "required ";

fn path_of(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(file)
}

/// Reads a file of promises.
fn read(file: &str) -> Vec<(String, Promises)> {
    let parse = |line: &str| {
        let (subject, promises) = line.split_once(": ").unwrap_or((line.trim_end_matches(':'), ""));
        let promises = promises.split("; ").filter(|promise| !promise.is_empty());
        (subject.to_owned(), promises.map(str::to_owned).collect())
    };
    let text = std::fs::read_to_string(path_of(file)).unwrap();
    text.lines().filter(|line| !line.starts_with('#')).map(parse).collect()
}

/// Returns the promises about a subject that do not hold today.
fn broken(subject: &str, released: &Promises, today: &Promises) -> Vec<String> {
    let is_requirement = |promise: &&String| promise.starts_with(REQUIRED);
    let missing = released.difference(today).filter(|promise| !is_requirement(promise));
    // A command may stop requiring a flag. Flags come first in its usage line.
    let was_required_once = |promise: &&String| {
        let rest = promise.trim_end_matches("...").trim_start_matches(REQUIRED);
        let mut before = released.iter().filter_map(|promise| promise.strip_prefix(REQUIRED));
        before.any(|before| before == rest || before.starts_with("--") && before.splitn(3, ' ').nth(2) == Some(rest))
    };
    let added = today.difference(released).filter(|promise| is_requirement(promise) && !was_required_once(promise));
    let missing = missing.map(|promise| format!("{subject}: missing: {promise}"));
    missing.chain(added.map(|promise| format!("{subject}: newly {promise}"))).collect()
}

#[track_caller]
fn assert_none(file: &str, broken: &[String]) {
    assert!(broken.is_empty(), "the program breaks promises in tests/released/{file}:\n{}", broken.join("\n"));
}

/// Compares a file with today's promises. With `BLIXARD_BLESS` set, adds new promises to the file.
#[track_caller]
fn check(file: &str, today: BTreeMap<String, Promises>) {
    let mut released: BTreeMap<String, Promises> = read(file).into_iter().collect();
    assert!(!released.is_empty(), "{file} is empty");
    let broken_about = |(subject, promises): (&String, &Promises)| match today.get(subject) {
        Some(now) => broken(subject, promises, now),
        None => vec![format!("{subject}: missing")],
    };
    assert_none(file, &released.iter().flat_map(broken_about).collect::<Vec<_>>());
    if std::env::var_os("BLIXARD_BLESS").is_some() {
        for (subject, promises) in today {
            released.entry(subject).or_default().extend(promises);
        }
        let text = std::fs::read_to_string(path_of(file)).unwrap();
        let mut lines: Vec<String> = text.lines().take_while(|line| line.starts_with('#')).map(str::to_owned).collect();
        for (subject, promises) in released {
            let promises: Vec<String> = promises.into_iter().collect();
            lines.push(format!("{subject}: {}", promises.join("; ")).trim_end().to_owned());
        }
        std::fs::write(path_of(file), lines.join("\n") + "\n").unwrap();
    }
}

#[test]
fn broken_promises_are_found() {
    let promises = |text: &str| -> Promises { text.split("; ").map(str::to_owned).collect() };
    let released = promises("--force; --node <N>; required <NAME>");
    let today = promises("--force; --node <NODE>; required <NAME> <NODE>");
    assert_eq!(broken("vm", &released, &today), ["vm: missing: --node <N>", "vm: newly required <NAME> <NODE>"]);
    assert!(broken("vm", &released, &promises("--all; --force; --node <N>")).is_empty());
    let (with_flag, without) = (promises("required --image <NAME> <NAME>"), promises("required <NAME>"));
    assert_eq!((broken("vm", &with_flag, &without).len(), broken("vm", &without, &with_flag).len()), (0, 1));
}

fn help(arguments: &[&str]) -> String {
    CommandResult::of(command(arguments).arg("--help").output().unwrap()).ends_with(0).stdout
}

/// Returns the entries of a section in a help text: the name in the first column, and all lines.
fn entries<'a>(help: &'a str, section: &str) -> Vec<(&'a str, String)> {
    let lines = help.split_once(&format!("\n{section}:\n")).map_or("", |(_, section)| section).lines();
    let mut found: Vec<(&str, String)> = Vec::new();
    for line in lines.take_while(|line| line.is_empty() || line.starts_with(' ')) {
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
    let listed = help.lines().filter_map(|line| line.strip_prefix("- ")?.split(':').next());
    let bracket = help.split_once("[possible values: ").and_then(|(_, values)| values.split(']').next());
    listed.chain(bracket.into_iter().flat_map(|values| values.split(',').map(str::trim))).collect()
}

/// Adds the promises about a command, as `blixard vm list`, and about all commands below it.
fn add_commands(name: &str, found: &mut BTreeMap<String, Promises>) {
    let help = help(&name.split(' ').skip(1).collect::<Vec<_>>());
    let usage = help.split_once(&format!("Usage: {name}")).and_then(|(_, usage)| usage.lines().next()).unwrap();
    let required: Vec<&str> = usage.split_whitespace().filter(|word| !word.starts_with('[')).collect();
    let promises = found.entry(name.to_owned()).or_default();
    if !required.is_empty() {
        promises.insert(format!("{REQUIRED}{}", required.join(" ")));
    }
    for (argument, text) in entries(&help, "Arguments").into_iter().chain(entries(&help, "Options")) {
        let short = argument.split([',', ' ']).next().unwrap();
        promises.extend(possible_values(&text).into_iter().map(|value| format!("{short}={value}")));
        // An argument that may be repeated may also be given once.
        promises.extend([argument, argument.trim_end_matches("...")].map(str::to_owned));
    }
    for (verb, text) in entries(&help, "Commands").into_iter().filter(|(verb, _)| *verb != "help") {
        let inner = format!("{name} {verb}");
        add_commands(&inner, found);
        // The help shows `[alias: ls]` or `[aliases: ls, l]`, possibly on two lines.
        let text = text.replace('\n', " ");
        let aliases = text.split_once("[alias").and_then(|(_, rest)| rest.split(']').next()?.split_once(": "));
        let aliases = aliases.into_iter().flat_map(|(_, aliases)| aliases.split(", "));
        found.entry(inner).or_default().extend(aliases.map(|alias| format!("alias {alias}")));
    }
}

#[test]
fn commands_and_flags_still_exist() {
    let mut today = BTreeMap::new();
    add_commands("blixard", &mut today);
    check("commands.txt", today);
}

#[test]
fn exit_codes_still_exist() {
    let help = help(&[]);
    let lines = help.split_once("Exit codes:\n").unwrap().1.lines();
    let today: BTreeSet<&str> = lines.filter_map(|line| line.split_whitespace().next()).collect();
    let released = read("exit-codes.txt");
    let gone = released.iter().filter(|(code, _)| !today.contains(code.as_str()));
    assert_none("exit-codes.txt", &gone.map(|(code, _)| format!("{code}: missing")).collect::<Vec<_>>());
}

/// Adds the fields of a JSON value, with their types.
fn add_fields(path: &str, value: &Value, found: &mut Promises) {
    let kind = match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                add_fields(&path, field, found);
            }
            return;
        }
        Value::Array(items) => return items.iter().for_each(|item| add_fields(&format!("{path}[]"), item, found)),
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
    let arguments = ["node", "--id", id, "--bind", &address, "--data-dir", &data_dir, "--hypervisor", "fake"];
    let mut command = env.command(&arguments);
    let child = command.args(["--peers", &cluster.address]).stderr(Stdio::null()).spawn().unwrap();
    Node { child, address, registry: PathBuf::new() }
}

/// Runs the command lines of `output.txt` in their order. They may begin with variables.
#[test]
fn command_lines_have_the_same_results() {
    let env = TestEnv::new();
    env.disk("disk.raw", 0);
    env.disk("big.raw", 1);
    let (first, other) = (env.node(), env.node_in("other"));
    let (second, _third) = (join(&env, "2", &first), join(&env, "3", &first));
    eventually("three nodes", || {
        let ran = env.run(&["cluster", "status", "--addr", &first.address, "-o", "json"]);
        let count =
            |status: &Value| status["nodes"].as_array().unwrap().iter().filter(|n| n["state"] == "ready").count();
        (ran.code == 0 && count(&ran.json()) == 3).then_some(())
    });
    let free = free_address();
    let addresses =
        [("{node}", &first.address), ("{node2}", &second.address), ("{other}", &other.address), ("{free}", &free)];

    let mut results = Vec::new();
    let mut answer = Value::Null;
    for (line, promises) in read("output.txt") {
        let fill = |word: &str| {
            if let Some((_, address)) = addresses.iter().find(|(name, _)| *name == word) {
                return (*address).clone();
            }
            // `{/share/id}` is a field of the last answer.
            match word.strip_prefix('{').and_then(|word| word.strip_suffix('}')) {
                Some(field) => {
                    let value = answer.pointer(field).and_then(Value::as_str);
                    value.unwrap_or_else(|| panic!("{line}: {field} is not in {answer}")).to_owned()
                }
                None => word.to_owned(),
            }
        };
        let words: Vec<String> = line.split(' ').map(fill).collect();
        let (variables, arguments): (Vec<&str>, Vec<&str>) =
            words.iter().map(String::as_str).partition(|word| word.starts_with("BLIXARD_"));
        let mut command = env.command(&arguments);
        command.env("BLIXARD_NODE_ADDR", &first.address);
        command.envs(variables.iter().filter_map(|variable| variable.split_once('=')));
        let ran = CommandResult::of(command.output().unwrap());

        let mut today = Promises::from([format!("exit {}", ran.code)]);
        if let Ok(json) = serde_json::from_str::<Value>(&ran.stdout) {
            add_fields("", &json, &mut today);
            answer = json;
        }
        let broken = broken(&line, &promises, &today);
        if !broken.is_empty() {
            results.extend(broken);
            results.push(format!("{ran:?}"));
        }
    }
    assert_none("output.txt", &results);
}

/// Reads the promises of an API document. The subject of a field is the path to it, as `GET /v1/vms answer 200[]`.
struct ApiReader<'a> {
    schemas: &'a Value,
    /// True for answers, false for requests.
    is_answer: bool,
    found: BTreeMap<String, Promises>,
}

/// Returns the items of a list, or the value itself.
fn items(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(items) => items,
        value => std::slice::from_ref(value),
    }
}

impl<'a> ApiReader<'a> {
    fn read(document: &'a Value) -> BTreeMap<String, Promises> {
        let mut reader =
            ApiReader { schemas: &document["components"]["schemas"], is_answer: false, found: BTreeMap::new() };
        for (path, methods) in document["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                reader.add_route(&format!("{} {path}", method.to_uppercase()), operation);
            }
        }
        reader.found
    }

    fn add(&mut self, subject: &str, promise: String) {
        self.found.entry(subject.to_owned()).or_default().insert(promise);
    }

    fn add_route(&mut self, route: &str, operation: &'a Value) {
        self.is_answer = false;
        for parameter in items(&operation["parameters"]) {
            let name = format!("{} {}", parameter["in"].as_str().unwrap(), parameter["name"].as_str().unwrap());
            self.add_value(route, &name, &parameter["schema"], true);
            if parameter["required"] == true {
                self.add(route, format!("{REQUIRED}{name}"));
            }
        }
        if let Some(body) = operation.get("requestBody") {
            self.add_body(route, "request", body);
            if body["required"] == true {
                self.add(route, format!("{REQUIRED}request"));
            }
        }
        self.is_answer = true;
        for (status, answer) in operation["responses"].as_object().unwrap() {
            // Errors have the same form on every route.
            let subject = if status.as_str() < "400" { route } else { "every route" };
            self.add_body(subject, &format!("answer {status}"), answer);
        }
    }

    fn add_body(&mut self, subject: &str, name: &str, body: &'a Value) {
        self.add(subject, name.to_owned());
        for (media_type, content) in body["content"].as_object().into_iter().flatten() {
            self.add(subject, format!("{name} {media_type}"));
            self.add_value(subject, name, &content["schema"], true);
        }
    }

    /// Adds the types and constants of a value, and the fields inside it. `is_only_form` is false for one of several
    /// forms: callers may choose another, so its fields are not required.
    fn add_value(&mut self, subject: &str, name: &str, schema: &'a Value, is_only_form: bool) {
        let schemas = self.schemas;
        let reference = schema["$ref"].as_str().and_then(|path| path.rsplit('/').next());
        let schema = reference.map_or(schema, |name| &schemas[name]);
        for kind in items(&schema["type"]) {
            self.add(subject, format!("{name} {}", kind.as_str().unwrap()));
        }
        for constant in items(&schema["enum"]).iter().chain(items(&schema["const"])) {
            self.add(subject, format!("{name} {constant}"));
        }
        let inner = format!("{subject} {name}");
        for (field, field_schema) in schema["properties"].as_object().into_iter().flatten() {
            self.add_value(&inner, field, field_schema, true);
            let is_required =
                is_only_form && items(&schema["required"]).iter().any(|name| name.as_str() == Some(field.as_str()));
            let promises = self.found.entry(inner.clone()).or_default();
            // An answer that could be null may stop being so.
            let is_nullable = self.is_answer && promises.remove(&format!("{field} null"));
            if is_required && !self.is_answer {
                promises.insert(format!("{REQUIRED}{field}"));
            } else if is_required && !is_nullable {
                promises.insert(format!("always {field}"));
            }
        }
        if let Some(item) = schema.get("items") {
            self.add_value(subject, &format!("{name}[]"), item, true);
        }
        if let Some(value) = schema.get("additionalProperties").filter(|value| value.is_object()) {
            self.add_value(&inner, "*", value, true);
        }
        let forms: Vec<&Value> = items(&schema["oneOf"]).iter().chain(items(&schema["anyOf"])).collect();
        let is_only_form = is_only_form && forms.iter().filter(|form| form["type"] != "null").count() == 1;
        for form in forms {
            self.add_value(subject, name, form, is_only_form);
        }
    }
}

#[test]
fn api_routes_and_fields_still_exist() {
    let printed = CommandResult::of(command(&["api", "openapi"]).output().unwrap()).ends_with(0);
    check("api.txt", ApiReader::read(&printed.json()));
}

/// Compares the table in `docs/metrics.md`. Another test compares this table with the metrics of a cluster.
#[test]
fn metrics_still_exist() {
    let page = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/metrics.md")).unwrap();
    let row = |line: &str| {
        let cells: Vec<&str> = line.strip_prefix("| `")?.split(" | ").collect();
        let [name, kind, labels, _meaning] = cells[..] else { return None };
        let labels = labels.split(", ").filter(|label| !label.is_empty());
        let labels = labels.map(|label| format!("label {}", label.trim_matches('`')));
        Some((name.trim_end_matches('`').to_owned(), labels.chain([kind.to_owned()]).collect()))
    };
    check("metrics.txt", page.lines().filter_map(row).collect());
}

#[test]
fn settings_keep_their_names_and_defaults() {
    let env = TestEnv::new();
    // Returns the value and the origin of each setting.
    let show = |arguments: &[&str], variables: &[(String, &str)]| -> BTreeMap<String, (String, String)> {
        let mut command = env.command(&["config", "show", "-o", "json"]);
        command.args(arguments).envs(variables.iter().map(|(name, value)| (name, *value)));
        let settings = CommandResult::of(command.output().unwrap()).ends_with(0).json();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let parse = |setting: &Value| (text(&setting["key"]), (setting["value"].to_string(), text(&setting["origin"])));
        settings.as_array().unwrap().iter().map(parse).collect()
    };

    // Each line has the default, or an example for a setting without a default.
    let released = read("settings.txt");
    let settings: Vec<(&str, &str, &str)> = released
        .iter()
        .map(|(key, promises)| {
            let (kind, value) = promises.first().unwrap().split_once(' ').unwrap();
            (key.as_str(), kind, value)
        })
        .collect();
    let variable = |key: &str| format!("BLIXARD_{}", key.to_uppercase().replace('.', "_"));
    let variables: Vec<(String, &str)> =
        settings.iter().map(|(key, _, value)| (variable(key), value.trim_matches(['"', '[', ']', '{', '}']))).collect();
    let file: String = settings.iter().map(|(key, _, value)| format!("{key} = {value}\n")).collect();
    let file = env.write("blixard.toml", file);

    let (defaults, from_variables, from_file) =
        (show(&[], &[]), show(&[], &variables), show(&["--config", &file], &[]));
    let mut broken = Vec::new();
    for (key, kind, value) in settings {
        if kind == "default" && defaults.get(key).is_none_or(|(now, _)| now != value) {
            broken.push(format!("{key}: the default is not {value}"));
        }
        for (shown, origin) in
            [(&from_variables, format!("environment {}", variable(key))), (&from_file, format!("file {file}"))]
        {
            if shown.get(key).is_none_or(|(_, now)| *now != origin) {
                broken.push(format!("{key}: not set by {origin}"));
            }
        }
    }
    assert_none("settings.txt", &broken);
}
