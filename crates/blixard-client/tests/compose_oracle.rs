//! Compares the translator with `docker compose config`, on generated files with variables, overrides and `extends`.
//!
//! Docker's result is itself a Compose file, without any of these. So both must translate to the same definitions. The
//! variables and commands are also compared directly, without the translator on Docker's side.
//!
//! `cargo xtask ci --only compose` installs Docker Compose, and runs this test.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use blixard_client::internal::decoders::compose as translate;
use serde_json::{Map, Value, json};

/// Names of the files, in the order in which the translator takes them.
const FILES: [&str; 5] = [
    "compose.yaml",
    "override.yaml",
    ".env",
    "app.env",
    "base.yaml",
];
/// Variables of the generated files. `.env` sets only some of them.
const NAMES: [&str; 5] = ["A", "B", "C_1", "EMPTY", "UNSET"];
const CASES_PER_ROUND: u64 = 10;

/// Source of the random choices of one case.
struct Generator(blake3::OutputReader);

impl Generator {
    fn below(&mut self, limit: usize) -> usize {
        let mut bytes = [0; 2];
        self.0.fill(&mut bytes);
        usize::from(u16::from_le_bytes(bytes)) % limit
    }

    fn one_of(&mut self, choices: &[&'static str]) -> &'static str {
        choices[self.below(choices.len())]
    }

    fn several<T>(&mut self, count_max: usize, mut item: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..=self.below(count_max)).map(|_| item(self)).collect()
    }

    /// Returns a text with variables in all their forms.
    fn template(&mut self, depth: usize) -> String {
        let pieces = self.several(3, |random| {
            let name = random.one_of(&NAMES);
            match random.below(if depth == 0 { 4 } else { 7 }) {
                0 | 1 => random
                    .one_of(&["x", "a b", "-", ":", "=", "$$", "$$A", "/p", "é", "7"])
                    .to_owned(),
                2 => format!("${name}."),
                3 => format!("${{{name}}}"),
                _ if random.below(40) == 0 => {
                    format!("${{{name}{}why}}", random.one_of(&[":?", "?"]))
                }
                _ => {
                    let operator = random.one_of(&[":-", "-", ":+", "+"]);
                    format!("${{{name}{operator}{}}}", random.template(depth - 1))
                }
            }
        });
        pieces.concat()
    }

    fn dotenv(&mut self, names: &[&'static str]) -> String {
        let lines = self.several(6, |random| {
            let name = random.one_of(names);
            let value = random.template(1);
            let escape = random.one_of(&["", "\\n", "\\\\", "\\$A", "\\t", "\n", " # no comment"]);
            let start = random.one_of(&["", "", "export ", "  ", "# comment\n", "\n"]);
            let end = random.one_of(&["", "", " # comment", "  "]);
            match random.below(8) {
                0 => format!("{start}{name}='{value}{escape}\\''{end}\n"),
                1 | 2 => format!("{start}{name}=\"{escape}{value}\\\"\"{end}\n"),
                3 => format!("{start}{name} = {value}#text{end}\r\n"),
                4 => format!("{start}{name}\n"),
                _ => format!("{start}{name}={value}{end}\n"),
            }
        });
        lines.concat() + "EMPTY=\n"
    }

    fn environment(&mut self) -> String {
        let is_list = self.below(2) == 0;
        let mut entries = BTreeMap::new();
        for name in self.several(4, |random| random.one_of(&["A", "B", "UNSET", "X", "Y"])) {
            let value = self.template(2);
            let entry = match (is_list, self.below(6)) {
                (true, 0) => name.to_owned(),
                (true, _) => json!(format!("{name}={value}")).to_string(),
                (false, 0) => format!("{name}: null"),
                (false, 1) => {
                    let plain = [
                        "1.50", "010", "0x1f", "True", "yes", "1_000", "-3", "1e3", "22:22", "08",
                    ];
                    format!("{name}: {}", self.one_of(&plain))
                }
                (false, _) => format!("{name}: {}", json!(value)),
            };
            entries.insert(name, entry);
        }
        let entries = Vec::from_iter(entries.into_values()).join(", ");
        if is_list {
            format!("[{entries}]")
        } else {
            format!("{{{entries}}}")
        }
    }

    fn command(&mut self) -> String {
        let words = self.several(3, |random| {
            random.one_of(&[
                "run",
                "'a  b'",
                "\"c \\\" d\"",
                "e\\ f",
                "--g=$$H",
                "''",
                "${UNSET:-i j}",
            ])
        });
        match self.below(2) {
            0 => json!(words).to_string(),
            _ => json!(words.join(" ")).to_string(),
        }
    }

    /// Returns a list of different items.
    fn list_of(&mut self, choices: &[&'static str]) -> String {
        let mut items = self.several(2, |random| random.one_of(choices));
        items.dedup();
        format!("[{}]", items.join(", "))
    }

    /// Returns the lines of some keys of a service. With `has_tags`, some have `!reset` or `!override`.
    fn keys(&mut self, has_tags: bool) -> String {
        let ports = [
            "\"80:80\"",
            "\"${UNSET:-81}:80/udp\"",
            "\"127.0.0.1:90-91:70-71\"",
            "{target: 80, published: \"82\"}",
        ];
        // A list has one mount for each path. Of two, Docker takes the first if an earlier file has the second too.
        let volumes = [
            self.one_of(&["\"/one\"", "{type: tmpfs, target: /one}"]),
            self.one_of(&["\"/two\"", "\"nas:/two:ro\""]),
            "\"nas:/three\"",
        ];
        let checks = [
            "{test: a b, retries: 2}",
            "{test: [CMD, c]}",
            "{interval: 1m30s}",
            "{test: [CMD-SHELL, d], timeout: 5s}",
        ];
        let keys = [
            ("environment", self.environment()),
            (
                "env_file",
                self.one_of(&[
                    "app.env",
                    "[.env, app.env]",
                    "[{path: none.env, required: false}]",
                ])
                .to_owned(),
            ),
            ("command", self.command()),
            ("entrypoint", self.command()),
            ("ports", self.list_of(&ports)),
            ("volumes", self.list_of(&volumes)),
            ("healthcheck", self.one_of(&checks).to_owned()),
            (
                "sysctls",
                self.one_of(&["[a.b=1]", "{a.b: 2, a.c: 3}"]).to_owned(),
            ),
            (
                "extra_hosts",
                self.one_of(&["[\"g=192.0.2.1\"]", "{h: 192.0.2.2}"])
                    .to_owned(),
            ),
            (
                "networks",
                self.one_of(&["[front]", "{back: {}}", "[back, default]"])
                    .to_owned(),
            ),
            (
                "mem_limit",
                self.one_of(&["1g", "300m", "${UNSET:-64M}"]).to_owned(),
            ),
            (
                "restart",
                self.one_of(&["always", "\"no\"", "on-failure:3"])
                    .to_owned(),
            ),
        ];

        let mut lines = String::new();
        for (key, value) in keys {
            lines += &match self.below(12) {
                0 if has_tags => format!("    {key}: !reset null\n"),
                1 if has_tags => format!("    {key}: !override {value}\n"),
                0..=5 => format!("    {key}: {value}\n"),
                _ => continue,
            };
        }
        lines
    }

    fn files(&mut self) -> [String; 5] {
        let inherited = self.one_of(&[
            "",
            "    <<: *shared\n",
            "    extends: first\n",
            "    extends: {file: base.yaml, service: base}\n",
        ]);
        let compose = format!(
            "x-shared: &shared\n    init: true\n{}services:\n  first:\n    image: app\n{}  second:\n    image: app\n{inherited}{}\
             networks: {{front: {{}}, back: {{internal: true}}}}\n\
             volumes: {{nas: {{driver_opts: {{type: nfs, o: addr=nas, device: \":/data\"}}}}}}\n",
            self.keys(false),
            self.keys(false),
            self.keys(false),
        );
        let overrides = format!(
            "services:\n  first:\n    image: app:2\n{}  second:\n    user: u\n{}",
            self.keys(true),
            self.keys(true)
        );
        [
            compose,
            overrides,
            self.dotenv(&["A", "B", "C_1"]),
            self.dotenv(&["A", "B", "X", "Z"]),
            format!("services:\n  base:\n    image: base\n{}", self.keys(false)),
        ]
    }
}

/// Returns the result of Docker Compose, or its error.
fn ask_docker(program: &str, folder: &Path, files: &[String; 5]) -> Result<Vec<u8>, String> {
    for (name, text) in FILES.iter().zip(files) {
        std::fs::write(folder.join(name), text).unwrap();
    }
    let output = Command::new(program)
        .args(["-f", FILES[0], "-f", FILES[1], "config", "--format", "json"])
        .env_clear()
        .env("HOME", folder)
        .current_dir(folder)
        .output()
        .unwrap();
    if output.status.success() {
        return Ok(output.stdout);
    }
    Err(String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Returns a difference between the two programs, or else true if they accept the files.
fn compare(files: &[String; 5], docker: Result<Vec<u8>, String>) -> Result<bool, String> {
    let (ours, config) = match (translate(files.join("\0").as_bytes()), docker) {
        (Ok(ours), Ok(config)) => (ours, config),
        (Err(_), Err(_)) => return Ok(false),
        (Err(refusals), Ok(_)) => return Err(format!("only Blixard refuses them: {refusals}")),
        (Ok(_), Err(error)) => return Err(format!("only Docker refuses them: {error}")),
    };

    // Docker prints each `$` twice, so that its result is a Compose file again.
    let plain: Value =
        serde_json::from_str(&String::from_utf8_lossy(&config).replace("$$", "$")).unwrap();
    let theirs = translate(&config)?;
    assert_eq!([ours.len(), theirs.len()], [2, 2]);
    for (ours, theirs) in ours.iter().zip(theirs) {
        let service = &plain["services"][ours.name.as_str()];
        let mut variables: Map<_, _> = service["environment"]
            .as_object()
            .cloned()
            .unwrap_or_default();
        variables.retain(|_, value| !value.is_null());
        let settings = &ours.container;
        let own = json!([settings.env, settings.entrypoint, settings.command]);
        let expected = json!([variables, service["entrypoint"], service["command"]]);
        if own != expected {
            return Err(format!("{}:\nBlixard {own}\nDocker  {expected}", ours.name));
        }
        let differences = ours.differences(&theirs);
        if !differences.is_empty() {
            return Err(format!(
                "{}: from Blixard to Docker: {differences:?}",
                ours.name
            ));
        }
    }
    Ok(true)
}

#[test]
fn variables_and_merges_are_those_of_docker_compose() {
    let program = std::env::var("DOCKER_COMPOSE").expect("run `cargo xtask ci --only compose`");
    let number =
        |name: &str, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let seed: u64 = number("BLIXARD_E2E_SEED", 1);
    let cases = number("BLIXARD_E2E_ROUNDS", 10) * CASES_PER_ROUND;
    // The translator's own folder has this name too.
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("compose-oracle/shop");
    std::fs::create_dir_all(&folder).unwrap();

    let mut accepted = 0;
    let mut failures = Vec::new();
    for case in 0..cases {
        let mut hasher = blake3::Hasher::new();
        hasher.update(format!("{seed} {case}").as_bytes());
        let files = Generator(hasher.finalize_xof()).files();
        match compare(&files, ask_docker(&program, &folder, &files)) {
            Ok(is_accepted) => accepted += u64::from(is_accepted),
            Err(difference) => {
                let texts = FILES
                    .iter()
                    .zip(&files)
                    .map(|(name, text)| format!("--- {name}\n{text}"));
                failures.push(format!(
                    "case {case}: {difference}\n{}",
                    String::from_iter(texts)
                ));
            }
        }
    }

    let count = failures.len();
    failures.truncate(20);
    assert!(
        count == 0,
        "seed {seed}: {count} of {cases} cases differ\n{}",
        failures.join("\n")
    );
    assert!(
        accepted > cases / 2,
        "only {accepted} of {cases} cases are valid"
    );
}
