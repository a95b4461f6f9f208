//! Writes the files from which the runtime starts the workload, and those from which it starts a login beside it.

use std::collections::BTreeMap;
use std::io::Read;

use anyhow::ensure;
use serde_json::{Value, json};

use crate::settings::{Process, Settings};
use crate::spool::Spool;
use crate::tree::{Kind, Tree};
use crate::unusable;
use crate::users::{self, User};

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// First variable of the workload. Init replaces its value by the name of the VM.
const HOSTNAME: &str = "HOSTNAME=localhost";
/// Largest list of users or groups that is read.
const ACCOUNTS_BYTES_MAX: u64 = 4 << 20;
const OPEN_FILES_MAX: u32 = 1 << 20;
/// Those that Docker gives a container.
const CAPABILITIES: [&str; 14] = [
    "CAP_AUDIT_WRITE",
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_MKNOD",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_RAW",
    "CAP_SETFCAP",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
    "CAP_SYS_CHROOT",
];

/// Returns the path in the runtime and the text of each file.
pub(crate) fn files(
    settings: &Settings,
    tree: &Tree,
    spool: &Spool,
) -> anyhow::Result<Vec<(&'static str, String)>> {
    let process = settings.process();
    ensure!(
        !process.entrypoint.is_empty() || !process.cmd.is_empty(),
        unusable("it names no command")
            .next_step("build an image from it that has CMD or ENTRYPOINT")
    );
    let signal = stop_signal(&process.stop_signal)?;

    let accounts = |path| {
        let mut content = Vec::new();
        if let Some(Kind::File(extent)) = tree.find(path).map(|id| &tree.inode(id).kind) {
            spool
                .read(*extent)
                .take(ACCOUNTS_BYTES_MAX)
                .read_to_end(&mut content)?;
        }
        anyhow::Ok(String::from_utf8_lossy(&content).into_owned())
    };
    let passwd = accounts("etc/passwd")?;
    let user = users::resolve(&process.user, &passwd, &accounts("etc/group")?)?;
    let root = users::resolve("0", &passwd, "")?;

    Ok(vec![
        (
            "etc/workload/config.json",
            config(process, &user).to_string(),
        ),
        ("etc/workload/login", login(process, &root)),
        ("etc/workload/stop-signal", signal),
    ])
}

/// Returns a signal as crun reads it: a number, or a name without `SIG`.
fn stop_signal(text: &str) -> anyhow::Result<String> {
    let upper_case = text.trim().to_ascii_uppercase();
    let name = upper_case.trim_start_matches("SIG");
    let is_valid = name.len() <= 12
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "+-".contains(c));
    ensure!(
        is_valid && !name.starts_with('-'),
        unusable(format!("its stop signal {text:.40} is unknown"))
    );
    Ok(if name.is_empty() { "TERM" } else { name }.to_owned())
}

/// Returns the variables as `NAME=VALUE`. Of several values for a name, the last one counts.
fn environment(process: &Process, user: &User) -> Vec<String> {
    let mut variables = BTreeMap::from([("PATH", DEFAULT_PATH), ("HOME", user.home.as_str())]);
    let own = process.env.iter().filter_map(|it| it.split_once('='));
    variables.extend(own.filter(|(name, _)| !name.is_empty()));
    variables
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect()
}

fn working_folder(process: &Process) -> String {
    format!("/{}", process.working_dir.trim_start_matches('/'))
}

/// Returns the configuration of crun. The VM is the boundary, so the workload shares its network and its name.
fn config(process: &Process, user: &User) -> Value {
    let mut variables = environment(process, user);
    if !variables.iter().any(|it| it.starts_with("HOSTNAME=")) {
        variables.insert(0, HOSTNAME.to_owned());
    }
    // Another user than root has a capability only through the attributes of a program.
    let held: &[&str] = if user.uid == 0 { &CAPABILITIES } else { &[] };
    let new = |kind: &str, path: &str, options: &[&str]| json!({ "destination": path, "type": kind, "source": kind, "options": options });
    let shared = |source: &str, path: &str, access: &str| json!({ "destination": path, "type": "bind", "source": source, "options": ["bind", access] });

    json!({
        "ociVersion": "1.0.2",
        "root": { "path": "/workload" },
        "process": {
            "args": Vec::from_iter(process.entrypoint.iter().chain(&process.cmd)),
            "env": variables,
            "cwd": working_folder(process),
            "user": { "uid": user.uid, "gid": user.gid, "additionalGids": user.further_gids },
            "capabilities": { "bounding": CAPABILITIES, "effective": held, "permitted": held },
            "rlimits": [{ "type": "RLIMIT_NOFILE", "hard": OPEN_FILES_MAX, "soft": OPEN_FILES_MAX }],
        },
        "mounts": [
            new("proc", "/proc", &["nosuid", "nodev", "noexec"]),
            new("sysfs", "/sys", &["nosuid", "nodev", "noexec", "ro"]),
            new("tmpfs", "/dev", &["nosuid", "mode=755"]),
            new("tmpfs", "/dev/shm", &["nosuid", "nodev", "mode=1777"]),
            new("mqueue", "/dev/mqueue", &["nosuid", "nodev", "noexec"]),
            // The terminal of a login comes from the runtime's ssh server.
            shared("/dev/pts", "/dev/pts", "rw"),
            shared("/run/hostname", "/etc/hostname", "rw"),
            shared("/run/hosts", "/etc/hosts", "rw"),
            shared("/run/resolv.conf", "/etc/resolv.conf", "rw"),
            shared("/usr", "/.blixard", "ro"),
        ],
        "linux": { "namespaces": [{ "type": "pid" }, { "type": "mount" }] },
    })
}

/// Returns a shell script that puts the variables and the folder of a login before the arguments of its caller.
fn login(process: &Process, root: &User) -> String {
    let quoted = |word: &str| format!("'{}'", word.replace('\'', r"'\''"));
    let variables = Vec::from_iter(environment(process, root).iter().map(|it| quoted(it)));
    format!(
        "set -- {} /usr/libexec/in-workload {} \"$@\"\n",
        variables.join(" "),
        quoted(&working_folder(process))
    )
}
