//! Detects the features of this host's QEMU by asking it. A version number is not enough, because distributions omit
//! parts.

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::process;

/// Time limit for the answers. They take up to 100 ms on an idle host.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// Commands for QEMU's monitor. Each answer has the id of its command.
const QUERIES: &str = concat!(
    r#"{"execute":"qmp_capabilities"}"#,
    r#"{"execute":"query-machines","id":"machines"}"#,
    r#"{"execute":"query-qmp-schema","id":"schema"}"#,
    r#"{"execute":"quit"}"#,
);

/// Features that only some QEMU builds have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Features {
    program: Program,
    /// True when it has the `microvm` machine, which boots without firmware.
    pub(super) has_microvm: bool,
    /// True when it can switch the disk of a running guest to another base.
    pub(super) can_reopen: bool,
    /// True when it has an option to wait for the server of a disk at its start.
    pub(super) has_open_timeout: bool,
    /// True when it can show a screen by VNC.
    pub(super) has_vnc: bool,
}

/// Identity of the queried QEMU binary. It changes with an update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Program {
    path: PathBuf,
    inode: u64,
    changed_s: i64,
}

impl Program {
    fn at(path: &Path) -> io::Result<Program> {
        let meta = std::fs::metadata(path)?;
        Ok(Program { path: path.to_owned(), inode: meta.ino(), changed_s: meta.ctime() })
    }
}

impl Features {
    /// Queries the QEMU at `path`, unless `known` describes the same binary.
    pub(super) fn of(path: &Path, known: Option<Features>) -> io::Result<Features> {
        let program = Program::at(path)?;
        if let Some(known) = known.filter(|known| known.program == program) {
            return Ok(known);
        }
        let mut command: Vec<OsString> = vec![path.into()];
        command.extend(
            ["-machine", "none", "-nodefaults", "-no-user-config", "-display", "none", "-qmp", "stdio"].map(Into::into),
        );
        let output = process::run_tool(&command, QUERIES.as_bytes(), ANSWER_TIMEOUT)?;
        let answers: Vec<Value> =
            serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>().map_while(Result::ok).collect();
        read(program, &answers).ok_or_else(|| {
            let stderr = if output.stderr.is_empty() { "it printed no error".to_owned() } else { output.stderr };
            io::Error::other(format!("{} does not list its features: {stderr}", path.display()))
        })
    }
}

fn read(program: Program, answers: &[Value]) -> Option<Features> {
    let answer = |id: &str| answers.iter().find(|answer| answer["id"] == id)?["return"].as_array();
    let (machines, schema) = (answer("machines")?, answer("schema")?);
    let has_member = |entry: &Value, name: &str| {
        entry["members"].as_array().is_some_and(|members| members.iter().any(|member| member["name"] == name))
    };
    Some(Features {
        program,
        has_microvm: machines.iter().any(|machine| machine["name"] == "microvm"),
        can_reopen: schema.iter().any(|entry| entry["name"] == "blockdev-reopen"),
        has_open_timeout: schema.iter().any(|entry| has_member(entry, "open-timeout")),
        has_vnc: schema.iter().any(|entry| entry["name"] == "query-vnc"),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn features_are_read_from_the_answers() {
        let program = || Program { path: "/bin/qemu".into(), inode: 1, changed_s: 2 };
        let answers = |machine: &str, command: &str, member: &str| {
            vec![
                json!({ "QMP": { "version": {} } }),
                json!({ "return": {} }),
                json!({ "return": [{ "name": "q35" }, { "name": machine }], "id": "machines" }),
                json!({ "return": [
                    { "name": command, "meta-type": "command" },
                    { "name": "297", "meta-type": "object", "members": [{ "name": member }] },
                ], "id": "schema" }),
            ]
        };
        let new = read(program(), &answers("microvm", "blockdev-reopen", "open-timeout")).unwrap();
        assert!(new.has_microvm && new.can_reopen && new.has_open_timeout);
        let old = read(program(), &answers("pc", "x-blockdev-reopen", "reconnect-delay")).unwrap();
        assert!(!old.has_microvm && !old.can_reopen && !old.has_open_timeout);
        assert_eq!(read(program(), &[json!({ "QMP": {} })]), None);
    }
}
