//! Checks docs/internals/security.md and docs/internals/files.md against the files of a node, its public HTTP
//! endpoint, and the limits in the code.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::test_node::{TestEnv, eventually};

/// Crates for tests. Their constants are not limits of the product.
const TEST_CRATES: [&str; 2] = ["blixard-lab", "blixard-simulator"];

/// Returns the cells of a page's table whose first head cell is `head`.
fn table(page: &str, head: &str) -> Vec<Vec<String>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../docs")
        .join(page);
    let document = std::fs::read_to_string(path).unwrap();
    let begin = document
        .find(&format!("| {head} |"))
        .unwrap_or_else(|| panic!("there is no table of {head}"));
    let rows = document[begin..]
        .lines()
        .skip(2)
        .take_while(|line| line.starts_with('|'));
    rows.map(|line| {
        line.trim_matches('|')
            .split('|')
            .map(|cell| cell.trim().to_owned())
            .collect()
    })
    .collect()
}

fn word(cell: &str) -> &str {
    cell.trim_matches('`')
}

/// Returns the files below a folder that other users can reach: those with open permissions in open folders.
fn open_files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let meta = path.symlink_metadata().unwrap();
        if meta.mode() & 0o077 == 0 {
            continue;
        }
        if meta.is_dir() {
            found.extend(open_files(&path))
        } else {
            found.push(path)
        }
    }
    found
}

/// Compares a table of docs/internals/files.md with a folder. A row about a file that the test has not caused must
/// have a name that the code contains.
fn check_files(head: &str, folder: &Path, code: &str) {
    let row = |cells: Vec<String>| {
        (
            word(&cells[0]).replace("<id>", "1"),
            word(&cells[1]).to_owned(),
        )
    };
    let mut modes: BTreeMap<String, String> = table("internals/files.md", head)
        .into_iter()
        .map(row)
        .collect();
    for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        // A file that the node is replacing has another name for a moment.
        let Some(meta) = entry.metadata().ok().filter(|_| !name.contains(".fresh-")) else {
            continue;
        };
        let mode = modes
            .remove(&name)
            .unwrap_or_else(|| panic!("docs/internals/files.md lacks {name} {head}"));
        if mode != "by umask" {
            assert_eq!(
                format!("{:o}", meta.mode() & 0o777),
                mode,
                "the mode of {name} {head}"
            );
        }
    }
    for name in modes.keys() {
        assert!(
            code.contains(&format!("\"{name}\"")),
            "there is no {name} {head}"
        );
    }
}

#[test]
fn file_modes_are_those_in_the_document() {
    let env = TestEnv::new();
    // The directory exists before the node starts, and is open to all users.
    std::fs::create_dir(env.path("data")).unwrap();
    std::fs::set_permissions(env.path("data"), std::fs::Permissions::from_mode(0o755)).unwrap();
    let node = env.node_with("data", &[("BLIXARD_UI_LISTEN", "127.0.0.1:0")]);
    let disk = env.disk("hidden.raw", 1);
    env.run(&["image", "import", "--name", "hidden-image", &disk])
        .succeeds();
    let secret = env.write("secret.yaml", "#cloud-config\npassword: hunter2\n");
    let create = [
        "vm",
        "create",
        "hidden-vm",
        "--image",
        "hidden-image",
        "--memory",
        "64M",
        "--user-data",
        &secret,
    ];
    env.run(&create).succeeds();
    env.run(&["share", &secret, "--name", "hidden-share"])
        .succeeds();

    let code = product_code();
    check_files("in the data directory", &env.path("data"), &code);
    check_files("in the state folder", &env.path("state"), &code);
    let open: Vec<_> = open_files(&env.path("data"))
        .into_iter()
        .chain(open_files(&env.path("state")))
        .collect();
    // Files that other users can read must be empty.
    for path in &open {
        assert_eq!(
            path.metadata().unwrap().len(),
            0,
            "others can read {}",
            path.display()
        );
    }

    let (host, port) = node.address.rsplit_once(':').unwrap();
    let address = (host, port.parse::<u16>().unwrap() + 1000);
    for path in ["/bootstrap", "/healthz", "/readyz", "/metrics"] {
        let answer = eventually("the answer of the public endpoint", || {
            let mut stream = std::net::TcpStream::connect(address).ok()?;
            write!(
                stream,
                "GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"
            )
            .ok()?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).ok()?;
            (!answer.is_empty()).then_some(answer)
        });
        assert!(answer.starts_with("HTTP/1.1 200"), "{path}: {answer}");
        assert!(
            !answer.contains("hidden") && !answer.contains("hunter2"),
            "{path} exposes private data: {answer}"
        );
    }
    let log = env
        .run(&["cluster", "log", "-n", "1000", "-o", "json"])
        .succeeds()
        .stdout;
    assert!(
        log.contains("hidden-vm") && !log.contains("hunter2"),
        "{log}"
    );
}

/// Appends the Rust files below a folder to `text`.
fn sources(folder: &Path, text: &mut String) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, text);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            text.push_str(&std::fs::read_to_string(&path).unwrap());
        }
    }
}

/// Converts the amounts in a cell to the form in which the code writes them.
fn amounts(cell: &str) -> Vec<String> {
    let words: Vec<&str> = cell
        .split([' ', ','])
        .filter(|word| !word.is_empty())
        .collect();
    let numbers = words
        .iter()
        .enumerate()
        .filter(|(_, word)| word.chars().all(|c| c.is_ascii_digit()));
    numbers
        .map(|(at, number)| match words.get(at + 1).copied() {
            Some("KiB") => format!("{number} << 10"),
            Some("MiB") => format!("{number} << 20"),
            Some("s") => format!("Duration::from_secs({number})"),
            Some("ms") => format!("Duration::from_millis({number})"),
            _ => (*number).to_owned(),
        })
        .collect()
}

/// Returns the source of all crates of the product.
fn product_code() -> String {
    let mut code = String::new();
    for entry in std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).unwrap() {
        let entry = entry.unwrap();
        if !TEST_CRATES.iter().any(|name| entry.file_name() == *name) {
            sources(&entry.path().join("src"), &mut code);
        }
    }
    code
}

#[test]
fn documented_limits_are_those_in_the_code() {
    let code = product_code();
    let constants: Vec<(&str, &str)> = code
        .lines()
        .filter_map(|line| {
            line.split_once("const ")?
                .1
                .strip_suffix(';')?
                .split_once(" = ")
        })
        .filter_map(|(name, value)| Some((name.split_once(':')?.0, value)))
        .collect();
    let rows = table("internals/security.md", "what");
    assert!(rows.len() > 10, "{rows:?}");
    for row in rows {
        let names: Vec<&str> = row[2].split(", ").map(word).collect();
        let values = amounts(&row[1]);
        assert_eq!(names.len(), values.len(), "{row:?}");
        for (name, value) in names.into_iter().zip(values) {
            assert!(
                constants.contains(&(name, &value)),
                "{row:?}: the code has no {name} of {value}"
            );
        }
    }
}
