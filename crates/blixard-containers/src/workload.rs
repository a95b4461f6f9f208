//! Writes the settings of the workload for the guest's init, as assignments for a shell.
//!
//! Init then reads the VM's own settings, and puts both into the configuration of crun. So most values are JSON, or
//! items of a JSON list that each begin with a comma.

use std::collections::BTreeMap;
use std::io::Read;

use anyhow::ensure;
use serde_json::{Value, json};

use crate::settings::{Process, Settings};
use crate::spool::Spool;
use crate::tree::{Kind, Tree};
use crate::unusable;
use crate::users;

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Largest list of users or groups that is read.
const ACCOUNTS_BYTES_MAX: u64 = 4 << 20;
/// Upper limit for the times of a health check, in seconds, and for its retries. Larger values are cut to it.
const CHECK_VALUE_MAX: u64 = 1 << 20;

/// Returns the assignments.
pub(crate) fn assignments(
    settings: &Settings,
    tree: &Tree,
    spool: &Spool,
) -> anyhow::Result<String> {
    let process = settings.process();
    let signal = stop_signal(&process.stop_signal)?;

    let passwd = read_accounts(tree, spool, "etc/passwd")?;
    let groups = read_accounts(tree, spool, "etc/group")?;
    let user = users::resolve(&process.user, &passwd, &groups)?;
    let root = users::resolve("0", &passwd, "")?;

    let variables = environment(process);
    let folder = format!("/{}", process.working_dir.trim_start_matches('/'));
    let of_login = [format!("HOME={}", root.home)]
        .into_iter()
        .chain(variables.clone());
    let login_words = Vec::from_iter(of_login.map(|variable| shell_word(&variable)));
    let mut values = vec![
        ("entrypoint", items(process.entrypoint.clone())),
        ("command", items(process.cmd.clone())),
        ("env", items(variables)),
        ("folder", json!(folder).to_string()),
        ("uid", user.uid.to_string()),
        ("gid", user.gid.to_string()),
        ("groups", items(user.further_gids)),
        ("home", json!(format!("HOME={}", user.home)).to_string()),
        ("login_env", login_words.join(" ")),
        ("login_folder", shell_word(&folder)),
        ("stop_signal", signal),
    ];
    values.extend(health_check(process));

    Ok(values
        .iter()
        .map(|(name, value)| format!("{name}={}\n", shell_word(value)))
        .collect())
}

/// Reads a list of users or groups. An image without that file has none.
fn read_accounts(tree: &Tree, spool: &Spool, path: &str) -> anyhow::Result<String> {
    let mut content = Vec::new();
    if let Some(id) = tree.find(path)
        && let Kind::File(extent) = tree.inode(id).kind
    {
        spool
            .read(extent)
            .take(ACCOUNTS_BYTES_MAX)
            .read_to_end(&mut content)?;
    }
    Ok(String::from_utf8_lossy(&content).into_owned())
}

fn items(values: Vec<impl Into<Value>>) -> String {
    values
        .into_iter()
        .map(|value| format!(",{}", value.into()))
        .collect()
}

fn shell_word(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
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
fn environment(process: &Process) -> Vec<String> {
    let mut variables = BTreeMap::from([("PATH", DEFAULT_PATH)]);
    let own = process
        .env
        .iter()
        .filter_map(|variable| variable.split_once('='));
    variables.extend(own.filter(|(name, _)| !name.is_empty()));
    variables
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect()
}

/// Returns the values for a health check, with the defaults of Docker. Times are rounded up to seconds.
fn health_check(process: &Process) -> Vec<(&'static str, String)> {
    let check = &process.healthcheck;
    let shell = match &process.shell[..] {
        [] => vec!["/bin/sh".to_owned(), "-c".to_owned()],
        own => own.to_vec(),
    };
    let arguments = match &check.test[..] {
        [kind, words @ ..] if kind == "CMD" && !words.is_empty() => words.to_vec(),
        [kind, line] if kind == "CMD-SHELL" => [shell, vec![line.clone()]].concat(),
        _ => return Vec::new(),
    };

    let interval = seconds(check.interval, 30);
    let start_interval = seconds(check.start_interval, 5).min(interval);
    let retries = in_units(check.retries, 1, 3);
    // Time after which a workload that has never passed its check counts as unhealthy.
    let patience = seconds(check.start_period, 0) + retries * interval;
    vec![
        ("check", items(arguments)),
        ("check_interval_s", interval.to_string()),
        ("check_start_interval_s", start_interval.to_string()),
        ("check_timeout_s", seconds(check.timeout, 30).to_string()),
        ("check_retries", retries.to_string()),
        ("check_patience_s", patience.to_string()),
    ]
}

/// Converts a value of a health check to a unit, rounded up. A value that is not positive stands for the default.
fn in_units(value: i64, unit: u64, default: u64) -> u64 {
    match u64::try_from(value) {
        Ok(0) | Err(_) => default,
        Ok(value) => value.div_ceil(unit).min(CHECK_VALUE_MAX),
    }
}

fn seconds(nanoseconds: i64, default: u64) -> u64 {
    in_units(nanoseconds, 1_000_000_000, default)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn check_of(process: Value) -> String {
        let values = health_check(&serde_json::from_value(process).unwrap());
        Vec::from_iter(values.into_iter().map(|(_, value)| value)).join(" ")
    }

    #[test]
    fn a_health_check_gets_the_defaults_of_docker() {
        let line = json!({ "Healthcheck": { "Test": ["CMD-SHELL", "a b"] } });
        assert_eq!(check_of(line), r#","/bin/sh","-c","a b" 30 5 30 3 90"#);
        let timed = json!({ "Healthcheck": {
            "Test": ["CMD", "ready"], "Interval": 1_500_000_000, "Timeout": -1, "StartPeriod": 9_000_000_000_i64, "Retries": 4,
        } });
        assert_eq!(check_of(timed), r#","ready" 2 2 30 4 17"#);
        for none in [
            json!(null),
            json!({ "Test": ["NONE"] }),
            json!({ "Test": ["CMD"] }),
        ] {
            assert_eq!(check_of(json!({ "Healthcheck": none })), "");
        }
    }
}
