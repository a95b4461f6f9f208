//! Checks the documents against the program: command lines, settings, variables, exit codes and roles.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use blixard_core::ClusterId;
use blixard_node::transport::Ticket;

/// Variables that are not settings of a node. `blixard config show` does not list them.
const OTHER_VARIABLES: &[&str] = &[
    // The installer reads it.
    "BLIXARD_RELEASES",
    "BLIXARD_CONFIG_DIR",
    "BLIXARD_CONTEXT",
    "BLIXARD_HOST_NUMBERS",
    "BLIXARD_KEY",
    "BLIXARD_PROJECT",
    "BLIXARD_LOG",
    "BLIXARD_LOG_FORMAT",
    "BLIXARD_NODE_ADDR",
    "BLIXARD_STATE_DIR",
];
/// Commands that end at once without contacting a node.
const COMMANDS_WITHOUT_NODE: &[&str] = &[
    "api",
    "backup extract",
    "completions",
    "context",
    "fetch",
    "provider",
];
/// Variables that only the project's tests read.
const TEST_VARIABLES: &[&str] = &[
    "BLIXARD_BLESS",
    "BLIXARD_SEED",
    "BLIXARD_E2E_SEED",
    "BLIXARD_E2E_ROUNDS",
    "BLIXARD_E2E_SECONDS",
    "BLIXARD_SIM_TRACE",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns every document of the repository, by its path.
fn documents() -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for folder in ["", "docs", "docs/internals", "docs/decisions"] {
        for entry in std::fs::read_dir(root().join(folder)).unwrap() {
            let path = entry.unwrap().path();
            if path.extension().is_some_and(|extension| extension == "md") {
                found.insert(
                    path.display().to_string(),
                    std::fs::read_to_string(&path).unwrap(),
                );
            }
        }
    }
    assert!(found.len() > 5, "documents are missing: {found:?}");
    found
}

fn run(arguments: &[String], variables: &[(&str, &str)]) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("BLIXARD_"))
    {
        command.env_remove(name);
    }
    command
        .env("BLIXARD_STATE_DIR", dir.path().join("state"))
        .env("BLIXARD_CONFIG_DIR", dir.path().join("config"))
        .envs(variables.iter().copied());
    command
        .args(arguments)
        .current_dir(dir.path())
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

/// Command line of the program in a document.
#[derive(Debug, PartialEq, Eq)]
struct CommandLine {
    line: usize,
    /// Arguments after the program's name. `TICKET` replaces the output of a nested command.
    words: Vec<String>,
    /// True in a fenced block, where the command line must be complete.
    is_complete: bool,
}

/// Finds the program's command lines in a document: in fenced blocks, and in backticks.
fn command_lines(document: &str) -> Vec<CommandLine> {
    let mut found = Vec::new();
    let mut is_fenced = false;
    let mut is_opentofu = false;
    let mut before = String::new();
    for (line, content) in (1..).zip(document.lines()) {
        if content.trim_start().starts_with("```") {
            is_fenced = !is_fenced;
            is_opentofu = content.ends_with("hcl");
        } else if is_opentofu {
            // There `blixard` is the name of the provider.
        } else if is_fenced {
            let joined = before.clone() + content;
            if let Some(begun) = joined.strip_suffix('\\') {
                before = begun.to_owned();
                continue;
            }
            before.clear();
            let commands = commands(&joined);
            found.extend(commands.into_iter().map(|words| CommandLine {
                line,
                words,
                is_complete: true,
            }));
        } else {
            let spans = content.split('`').skip(1).step_by(2).flat_map(commands);
            found.extend(spans.map(|words| CommandLine {
                line,
                words,
                is_complete: false,
            }));
        }
    }
    found
}

/// Finds the program's commands within one line of shell, and splits them into words.
fn commands(line: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    let mut outer = String::new();
    let mut rest = line;
    while let Some((head, tail)) = rest.split_once("$(") {
        let (inner, after) = tail
            .split_once(')')
            .unwrap_or_else(|| panic!("{line}: unclosed bracket"));
        found.extend(commands(inner));
        outer = outer + head + "TICKET";
        rest = after;
    }
    outer += rest;
    let mut words = Vec::new();
    for word in shell_words(&outer) {
        if matches!(word.as_str(), "|" | "&&" | ";" | ">" | ">>" | "&" | "#") {
            found.extend(own_arguments(&words));
            words.clear();
            if word == "#" {
                return found;
            }
        } else {
            words.push(word);
        }
    }
    found.extend(own_arguments(&words));
    found
}

/// Returns the arguments, if the command runs this program.
fn own_arguments(words: &[String]) -> Option<Vec<String>> {
    let is_assignment = |word: &String| {
        word.split_once('=')
            .is_some_and(|(name, _)| name.starts_with("BLIXARD_"))
    };
    // A block with output has a prompt before each command.
    let mut words = words
        .iter()
        .skip_while(|word| *word == "$" || is_assignment(word));
    (words.next()? == "blixard").then(|| words.cloned().collect())
}

/// Splits a line as a shell does, with the simple quoting that documents use.
fn shell_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    for c in line.chars() {
        match quote {
            Some(end) if c == end => quote = None,
            None if c == '"' || c == '\'' => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            None if c.is_whitespace() => words.extend(word.take()),
            Some(_) | None => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

/// Returns the error for an invalid command line, or `None` if it is valid.
fn usage_error(command: &CommandLine) -> Option<String> {
    let ticket = Ticket {
        cluster: ClusterId([1; 32]),
        peers: Vec::new(),
        secret: None,
    }
    .to_string();
    let filled = |word: &String| match word.as_str() {
        "TICKET" => ticket.clone(),
        "CLIENT" => "0".repeat(64),
        _ => word.clone(),
    };
    let mut arguments: Vec<String> = command.words.iter().map(filled).collect();
    // The words after `--` are a command for a guest, so all added flags go before them.
    let for_guest = arguments.split_off(
        arguments
            .iter()
            .position(|word| word == "--")
            .unwrap_or(arguments.len()),
    );
    arguments.push("--help".to_owned());
    // The program prints help only if it accepted all words before `--help`.
    let help_output = run(&arguments, &[]);
    let help = text(&help_output.stdout);
    if !help_output.status.success() {
        return Some(text(&help_output.stderr));
    }
    let verb = command.words.iter().find(|word| !word.starts_with('-'));
    if help
        .lines()
        .any(|line| line.starts_with("Usage:") && line.ends_with("<COMMAND>"))
    {
        return command
            .is_complete
            .then(|| "the subcommand is missing".to_owned());
    }
    // The address is invalid. So a command with missing arguments reports them, and a complete one fails to find its
    // node.
    if command.is_complete
        && verb.is_some_and(|verb| !matches!(verb.as_str(), "node" | "config" | "client"))
    {
        arguments.pop();
        if let Some(at) = arguments
            .iter()
            .position(|word| word == "--addr" || word == "--context")
        {
            arguments.drain(at..=at + 1);
        }
        let verbs = command
            .words
            .iter()
            .skip_while(|word| Some(*word) != verb)
            .cloned()
            .collect::<Vec<_>>()
            .join(" ");
        if !COMMANDS_WITHOUT_NODE
            .iter()
            .any(|known| verbs.starts_with(known))
        {
            arguments.extend(["--addr".to_owned(), "nowhere".to_owned()]);
        }
        arguments.extend(for_guest);
        let output = text(&run(&arguments, &[]).stderr);
        // This command would log in to the host that it names. It refuses `--addr` once all else is valid.
        if verbs.starts_with("host init") && output.contains("does not use --addr") {
            return None;
        }
        return output.contains("Usage:").then_some(output);
    }
    None
}

#[test]
fn command_lines_in_documents_are_valid() {
    let mut seen = BTreeSet::new();
    let mut wrong = Vec::new();
    for (path, document) in documents() {
        for command in command_lines(&document) {
            if let Some(why) = usage_error(&command) {
                wrong.push(format!(
                    "{path}:{}: blixard {}\n{why}",
                    command.line,
                    command.words.join(" ")
                ));
            }
            seen.insert(
                command
                    .words
                    .iter()
                    .take_while(|word| !word.starts_with('-'))
                    .take(2)
                    .cloned()
                    .collect::<Vec<_>>(),
            );
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    for verbs in [
        "node",
        "config show",
        "cluster status",
        "image import",
        "vm create",
        "vm console",
    ] {
        let is_seen = seen.iter().any(|seen| seen.join(" ").starts_with(verbs));
        assert!(
            is_seen,
            "no command line with `blixard {verbs}` found: {seen:?}"
        );
    }
}

#[test]
fn invalid_command_lines_are_found() {
    let text = "Run `blixard vm list`.\n```\nblixard image list -o json   # all\nBLIXARD_ID=1 blixard node --join $(blixard \
                cluster token list --all)\necho x | blixard vm create web \\\n  --imagee tiny\n$ blixard vm create web\n\
                blixard cluster\n```\nNot `blixard vm fly`, `blixard/api/1`, `blixard vm list --fast`.\n";
    let all = command_lines(text);
    assert_eq!(all.len(), 9, "{all:?}");
    assert_eq!(all[3].words, ["node", "--join", "TICKET"]);
    let wrong: Vec<String> = all
        .iter()
        .filter(|command| usage_error(command).is_some())
        .map(|command| command.words.join(" "))
        .collect();
    let expected = [
        "cluster token list --all",
        "vm create web --imagee tiny",
        "vm create web",
        "cluster",
        "vm fly",
        "vm list --fast",
    ];
    assert_eq!(wrong, expected);
}

/// Returns the table rows whose first cell is a name in backticks, as pairs of the name and the second cell.
fn rows(document: &str) -> BTreeMap<String, String> {
    let row = |line: &str| {
        let mut cells = line.strip_prefix("| `")?.split(" | ");
        let name = cells.next()?.strip_suffix('`')?.to_owned();
        Some((name, cells.next()?.trim_matches('`').to_owned()))
    };
    document.lines().filter_map(row).collect()
}

#[test]
fn documented_settings_match_the_program() {
    let page = std::fs::read_to_string(root().join("docs/settings.md")).unwrap();
    let rows = rows(&page);
    // Settings without a default are listed only if they have a value.
    let unset = [
        ("id", "1"),
        ("join", "x"),
        ("capacity.vcpus", "2"),
        ("capacity.memory_mib", "2"),
        ("capacity.disk_mib", "2"),
    ];
    let names: Vec<String> = unset
        .iter()
        .map(|(key, _)| format!("BLIXARD_{}", key.to_uppercase().replace('.', "_")))
        .collect();
    let variables: Vec<(&str, &str)> = names
        .iter()
        .map(String::as_str)
        .zip(unset.iter().map(|(_, value)| *value))
        .collect();
    let output = run(&words("config show -o json"), &variables);
    let settings: Vec<serde_json::Value> = serde_json::from_slice(&output.stdout).unwrap();
    for setting in &settings {
        let key = setting["key"].as_str().unwrap();
        let default = if setting["origin"] == "default" {
            setting["value"].to_string()
        } else {
            "none".to_owned()
        };
        assert_eq!(
            rows.get(key),
            Some(&default),
            "the row of {key} in docs/settings.md"
        );
    }
    assert!(settings.len() > 20, "{settings:?}");
}

#[test]
fn documented_variables_are_used() {
    let is_of_a_name = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
    let mut names = BTreeSet::new();
    for document in documents().values() {
        let found = document
            .match_indices("BLIXARD_")
            .map(|(at, _)| &document[at..]);
        names.extend(found.map(|rest| {
            rest.split(|c| !is_of_a_name(c))
                .next()
                .unwrap_or_default()
                .to_owned()
        }));
    }
    // Documents also mention the prefix alone.
    names.remove("BLIXARD_");
    assert!(
        names.contains("BLIXARD_RAFT_HEARTBEAT_MS") && names.len() > 4,
        "{names:?}"
    );
    for name in names
        .iter()
        .filter(|name| !TEST_VARIABLES.contains(&name.as_str()))
    {
        let output = run(&words("config show"), &[(name, "1")]);
        let output = text(&output.stdout) + &text(&output.stderr);
        let is_setting = output.contains(&format!("environment {name}"))
            || output.contains(&format!("variable {name}"));
        assert!(
            is_setting || OTHER_VARIABLES.contains(&name.as_str()),
            "no program reads {name}"
        );
    }
}

#[test]
fn documented_exit_codes_match_the_program() {
    let page = std::fs::read_to_string(root().join("docs/command-line.md")).unwrap();
    let help = text(&run(&words("--help"), &[]).stdout);
    let codes: Vec<&str> = help
        .split("Exit codes:\n")
        .nth(1)
        .unwrap()
        .lines()
        .map(str::trim)
        .collect();
    assert!(codes.len() > 10, "{codes:?}");
    for line in codes {
        let (code, meaning) = line.split_once("  ").unwrap();
        let row = format!("| {code} | {meaning} |");
        assert!(
            page.lines().any(|line| line == row),
            "docs/command-line.md has no row {row}"
        );
    }
}

#[test]
fn openapi_document_matches_the_program() {
    let printed = text(&run(&words("api openapi"), &[]).stdout);
    let saved = std::fs::read_to_string(root().join("docs/openapi.json")).unwrap();
    // `assert_eq` would print thousands of lines.
    assert!(
        printed == saved,
        "the file is outdated, write it again: `blixard api openapi > docs/openapi.json`"
    );
    let document: serde_json::Value = serde_json::from_str(&printed).unwrap();
    let mut described = BTreeSet::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        described.extend(
            methods
                .as_object()
                .unwrap()
                .keys()
                .map(|method| format!("{} {path}", method.to_uppercase())),
        );
    }
    let served: BTreeSet<String> = blixard_node::api::rules()
        .iter()
        .map(|rule| format!("{} {}", rule.method, rule.path))
        .collect();
    assert_eq!(described, served);
}

/// Returns the patterns of routes in the tables of a document, each with the role in the last cell of its row.
fn documented_routes(document: &str) -> Vec<(&str, &str)> {
    let mut routes = Vec::new();
    for row in document.lines().filter(|line| line.starts_with('|')) {
        let quoted = Vec::from_iter(row.split('`').skip(1).step_by(2));
        if let [patterns @ .., role @ ("viewer" | "operator" | "admin")] = &quoted[..] {
            let patterns = patterns.iter().filter(|text| text.contains(" /v1/"));
            routes.extend(patterns.map(|pattern| (*pattern, *role)));
        }
    }
    routes
}

fn matches(pattern: &str, rule: &blixard_node::api::Rule) -> bool {
    let (method, path) = pattern.split_once(' ').unwrap();
    let has_path = match path.strip_suffix('*') {
        Some(beginning) => rule.path.starts_with(beginning),
        None => rule.path == path,
    };
    has_path && (method == "*" || method == rule.method)
}

#[test]
fn documented_roles_match_the_routes() {
    let rules = blixard_node::api::rules();
    let read = |page| std::fs::read_to_string(root().join(page)).unwrap();
    for page in ["docs/internals/teams.md", "docs/internals/security.md"] {
        let document = read(page);
        let routes = documented_routes(&document);
        assert!(!routes.is_empty(), "{page} has no table of routes");
        for (pattern, role) in routes {
            let matching = rules.iter().filter(|rule| matches(pattern, rule));
            let roles = BTreeSet::from_iter(matching.map(|rule| rule.least.to_string()));
            assert_eq!(roles, [role.to_owned()].into(), "{pattern} in {page}");
        }
    }

    let document = read("docs/internals/teams.md");
    let exceptions = documented_routes(&document);
    let is_exception = |rule| exceptions.iter().any(|(pattern, _)| matches(pattern, rule));
    for rule in rules.iter().filter(|rule| !is_exception(rule)) {
        let usual = if rule.method == "GET" {
            "viewer"
        } else {
            "operator"
        };
        let method = &rule.method;
        let path = rule.path;
        assert_eq!(
            rule.least.to_string(),
            usual,
            "docs/internals/teams.md lacks {method} {path}"
        );
    }
}
