//! The file `workload` of a container's seed disk: the settings of its VM, as assignments for a shell.
//!
//! The guest's init reads them after those of its image, and puts them into the configuration of its runtime. So most
//! values are JSON, or items of a JSON list that each begin with a comma. An image keeps its init, which ignores a name
//! that it does not know: names can be added, and none can change its meaning.

use std::collections::BTreeMap;

use blixard_core::{ContainerSettings, VolumeName};
use serde_json::{Value, json};

use crate::spec::SeedFile;

/// Changes that a VM makes to the workload of its container.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Workload {
    /// The settings.
    pub settings: ContainerSettings,
    /// Serial numbers of the VM's volumes, by their names. If a mount names no volume in this map, its name is used as
    /// the serial number. This serves the copy of a VM, whose volumes have new names but the old serial numbers.
    pub serials: BTreeMap<VolumeName, VolumeName>,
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

fn bind(source: String, path: &str, access: &str) -> Value {
    json!({ "destination": path, "type": "bind", "source": source, "options": ["bind", access] })
}

impl Workload {
    /// Returns the content of the file. The workload gets `files` read-only.
    pub(crate) fn assignments(&self, files: &[SeedFile]) -> String {
        let settings = &self.settings;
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
        if let Some((user, group)) = settings.user_ids() {
            values.push(("chosen_uid", user.to_string()));
            if let Some(group) = group {
                values.push(("chosen_gid", group.to_string()));
            }
        }

        // A mount hides the earlier mounts below its folder, so short paths come first.
        let mut mounts = Vec::from_iter(&settings.mounts);
        mounts.sort_by_key(|(_, path)| path.split('/').filter(|part| !part.is_empty()).count());
        let mut binds = Vec::new();
        let mut volumes = String::new();
        for (name, path) in mounts {
            let serial = self.serials.get(name).unwrap_or(name);
            volumes += &format!("{serial} {path}\n");
            binds.push(bind(format!("/run/mounts/{serial}"), path, "rw"));
        }
        let mut contents = String::new();
        for (number, file) in files.iter().enumerate() {
            contents += &format!("{number} {}\n", file.content_base64);
            binds.push(bind(format!("/run/files/{number}"), &file.path, "ro"));
        }
        values.push(("volumes", volumes));
        values.push(("files", contents));
        values.push(("added_mounts", items(binds)));

        values
            .iter()
            .map(|(name, value)| format!("{name}={}\n", shell_word(value)))
            .collect()
    }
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
        };
        let script = workload.assignments(&[]);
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
