//! The file `workload` of a container's seed disk: the settings of its VM, as assignments for a shell.
//!
//! The guest's init reads them after those of its image, and puts them into the configuration of its runtime. So most
//! values are JSON, or items of a JSON list that each begin with a comma. The init of a new image also reads the files of
//! earlier hosts: names can be added, and none can change its meaning.

use std::collections::BTreeMap;

use blixard_core::{ContainerSettings, HealthCheck, VolumeName};
use serde_json::{Value, json};

use crate::spec::SeedFile;

/// Beginning of the file. It replaces the init of the image by that of this host, so that a restart brings each fix.
pub(crate) const REPLACE_INIT: &str = r#"if [ ! -e /run/init-of-host ]; then
    mount -t tmpfs -o mode=755 tmpfs /usr/libexec && cp /run/seed/init/* /usr/libexec && chmod 755 /usr/libexec/* &&
        mount -o remount,ro /usr/libexec && : >/run/init-of-host && exec /usr/libexec/init
    finish "cannot start the init of the host"
fi
"#;

/// Names of variables for init, with their values.
type Values = Vec<(&'static str, String)>;

/// Changes that a VM makes to the workload of its container.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Workload {
    /// The settings.
    pub settings: ContainerSettings,
    /// Serial numbers of the VM's volumes, by their names. If a mount names no volume in this map, its name is used as
    /// the serial number. This serves the copy of a VM, whose volumes have new names but the old serial numbers.
    pub serials: BTreeMap<VolumeName, VolumeName>,
    /// Scripts that replace those of the image, each with its name. Without any, the guest keeps the init of its image.
    pub init_scripts: &'static [(&'static str, &'static str)],
}

fn items(values: impl IntoIterator<Item = impl Into<Value>>) -> String {
    values
        .into_iter()
        .map(|value| format!(",{}", value.into()))
        .collect()
}

fn shell_word(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

fn bind(source: String, path: &str, is_read_only: bool) -> Value {
    let access = if is_read_only { "ro" } else { "rw" };
    json!({ "destination": path, "type": "bind", "source": source, "options": ["bind", access] })
}

fn depth_of(path: &str) -> usize {
    path.split('/')
        .filter(|part| !matches!(*part, "" | "."))
        .count()
}

impl Workload {
    /// Returns the assignments. The workload gets `files` read-only. `cards` has a line for each network card.
    pub(crate) fn assignments(&self, files: &[SeedFile], cards: String) -> String {
        let mut values = process_values(&self.settings);
        values.extend(system_values(&self.settings));
        values.extend(self.settings.health_check.iter().flat_map(check_values));
        values.extend(self.mount_values(files));
        values.push(("cards", cards));

        values
            .iter()
            .map(|(name, value)| format!("{name}={}\n", shell_word(value)))
            .collect()
    }

    fn mount_values(&self, files: &[SeedFile]) -> Values {
        let settings = &self.settings;
        let mut mounts = Vec::new();

        let mut by_depth = Vec::from_iter(&settings.mounts);
        by_depth.sort_by_key(|(_, path)| depth_of(path));
        let mut volumes = String::new();
        for (name, path) in by_depth {
            let serial = self.serials.get(name).unwrap_or(name);
            volumes += &format!("{serial} {path}\n");
            mounts.push(bind(
                format!("/run/mounts/{serial}"),
                path,
                settings.is_read_only(path),
            ));
        }

        let mut shares = String::new();
        for (number, (path, share)) in settings.shares.iter().enumerate() {
            let words = [
                share.file_system().unwrap_or_default(),
                &share.source,
                &share.options,
            ];
            shares += &format!("mount_share {number} {}\n", words.map(shell_word).join(" "));
            mounts.push(bind(
                format!("/run/shares/{number}"),
                path,
                settings.is_read_only(path),
            ));
        }

        for path in &settings.tmpfs {
            let options = ["nosuid", "nodev", "mode=1777"];
            mounts.push(json!({ "destination": path, "type": "tmpfs", "source": "tmpfs", "options": options }));
        }

        let mut contents = String::new();
        for (number, file) in files.iter().enumerate() {
            contents += &format!("{number} {}\n", file.content_base64);
            mounts.push(bind(format!("/run/files/{number}"), &file.path, true));
        }

        // A mount hides the earlier mounts below its folder, so short paths come first.
        mounts.sort_by_key(|mount| depth_of(mount["destination"].as_str().unwrap_or_default()));
        vec![
            ("volumes", volumes),
            ("shares", shares),
            ("files", contents),
            ("added_mounts", items(mounts)),
        ]
    }
}

fn process_values(settings: &ContainerSettings) -> Values {
    let words = Vec::from_iter(settings.variables().map(|variable| shell_word(&variable)));
    let mut values = vec![
        ("added_env", items(settings.variables())),
        ("added_login_env", words.join(" ")),
    ];
    if let Some(entrypoint) = &settings.entrypoint {
        values.push(("entrypoint", items(entrypoint.clone())));
        values.push(("command", String::new()));
    }
    if let Some(command) = &settings.command {
        values.push(("command", items(command.clone())));
    }
    if let Some(folder) = &settings.workdir {
        values.push(("folder", json!(folder).to_string()));
        values.push(("login_folder", shell_word(folder)));
    }
    if let Some(user) = &settings.user {
        for (name, part) in ["chosen_uid", "chosen_gid"]
            .into_iter()
            .zip(user.split(':'))
        {
            // JSON takes no number with a leading zero.
            let number = part.parse::<u32>();
            values.push((
                name,
                number.map_or_else(|_| part.to_owned(), |id| id.to_string()),
            ));
        }
    }
    if let Some(signal) = settings.stop_signal_word() {
        values.push(("stop_signal", signal));
    }
    values
}

fn system_values(settings: &ContainerSettings) -> Values {
    let mut sysctls = String::new();
    for (name, value) in &settings.sysctls {
        sysctls += &format!("{name} {value}\n");
    }
    let mut hosts = String::new();
    for (name, address) in &settings.hosts {
        hosts += &format!("{address} {name}\n");
    }
    let mut values = vec![("sysctls", sysctls), ("added_hosts", hosts)];

    if let Some(name) = &settings.hostname {
        values.push(("chosen_name", name.clone()));
    }
    for (name, is_set) in [
        ("is_privileged", settings.privileged),
        ("is_read_only", settings.is_read_only("/")),
        ("has_init", settings.init),
    ] {
        if is_set {
            values.push((name, "true".to_owned()));
        }
    }
    values
}

/// Returns the values that replace those of the image's check. As under Docker, zero keeps the value of the image.
fn check_values(check: &HealthCheck) -> Values {
    let mut values = Vec::new();
    if let Some(command) = &check.command {
        values.push(("check", items(command.clone())));
    }
    for (name, time) in [
        ("chosen_interval_s", check.interval),
        ("chosen_timeout_s", check.timeout),
        ("chosen_start_period_s", check.start_period),
        ("chosen_start_interval_s", check.start_interval),
    ] {
        if let Some(time) = time
            && !time.is_zero()
        {
            values.push((name, (time.ms() / 1000).to_string()));
        }
    }
    if let Some(retries @ 1..) = check.retries {
        values.push(("chosen_retries", retries.to_string()));
    }
    values
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Returns what a shell prints for a line, after it has read the assignments.
    fn printed(settings: Value, line: &str) -> String {
        let workload = Workload {
            settings: serde_json::from_value(settings).unwrap(),
            serials: [("b".parse().unwrap(), "serial".parse().unwrap())].into(),
            init_scripts: &[],
        };
        let script = workload.assignments(&[], String::new());
        let mut shell = std::process::Command::new("sh");
        let script = format!("command=',\"old\"'\n{script}{line}");
        let output = shell.args(["-euc", &script]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn values_stay_text_in_the_shell_and_in_json() {
        let value = "it's \"$(exit)\" `exit` \\n\n\tgrün";
        let settings = json!({ "env": { "A": value } });
        let list = printed(settings.clone(), r#"printf '[0%s]' "$added_env""#);
        let list: Value = serde_json::from_str(&list).unwrap();
        assert_eq!(list, json!([0, format!("A={value}")]));
        let word = printed(settings, r#"eval "printf %s $added_login_env""#);
        assert_eq!(word, format!("A={value}"));
    }

    #[test]
    fn an_entry_point_or_an_empty_list_removes_the_command_of_the_image() {
        let command = |settings| printed(settings, r#"printf %s "$command""#);
        assert_eq!(command(json!({})), r#","old""#);
        assert_eq!(command(json!({ "entrypoint": ["sh"] })), "");
        assert_eq!(command(json!({ "command": [] })), "");
        let both = json!({ "entrypoint": ["sh"], "command": ["-c", "id"] });
        assert_eq!(command(both), r#","-c","id""#);
    }

    #[test]
    fn an_outer_folder_is_mounted_first() {
        let settings = json!({ "mounts": { "a": "/data/wal", "b": "/data" } });
        let volumes = printed(settings, r#"printf %s "$volumes""#);
        assert_eq!(volumes, "serial /data\na /data/wal\n");
    }
}
