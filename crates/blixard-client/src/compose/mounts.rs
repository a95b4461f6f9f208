//! Translates `volumes` and `tmpfs` of a service.
//!
//! A guest gets no folder of a host. So a path of the host becomes something else, by what this computer has there:
//!
//! ```text
//! nothing, or an empty folder     a volume
//! a file                          a config file
//! a folder that is read-only      config files
//! any other folder                refused, because it may have data that the service would not find
//! ```

use std::collections::BTreeMap;
use std::path::Path;

use blixard_core::ContainerSettings;

use super::files::Entry;
use super::findings::{Findings, Translated};
use super::model::Model;
use super::reader::Reader;
use super::service::Service;
use super::tree::{Node, Value};
use super::volumes::{self, Storage, Volume, Volumes};
use super::{config_files, names, values};

/// Paths of the host that a guest does not need, each with the reason.
const UNNEEDED_PATHS: [(&str, &str); 4] = [
    (
        "/etc/localtime",
        "the guest uses UTC, unless the variable TZ is set",
    ),
    (
        "/etc/timezone",
        "the guest uses UTC, unless the variable TZ is set",
    ),
    (
        "/lib/modules",
        "a privileged service has the modules of its own kernel",
    ),
    (
        "/usr/lib/modules",
        "a privileged service has the modules of its own kernel",
    ),
];
/// Folders that belong to the system of a host. This computer's files there are not those of any host.
const SYSTEM_FOLDERS: [&str; 12] = [
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/proc",
    "/run",
    "/sys",
    "/usr",
    "/var/lib/docker",
    "/var/log",
    "/var/run",
];
/// Endings that show that a missing path is meant as a file.
const FILE_ENDINGS: &str =
    "cfg cnf conf crt db env ini json key pem php sh sock sql sqlite toml txt xml yaml yml";
/// Files that only keep an empty folder in Git.
const PLACEHOLDERS: [&str; 3] = [".gitignore", ".gitkeep", ".keep"];
/// Beginning of the folders from which many images only read their scripts for the start.
const SCRIPT_FOLDERS: &str = "/docker-entrypoint";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Volume,
    Bind,
    Tmpfs,
}

/// An entry of `volumes`.
struct Mount<'a> {
    item: &'a Node,
    kind: Kind,
    source: Option<Node>,
    target: String,
    is_read_only: bool,
}

pub(super) fn translate(
    reader: &mut Reader<'_>,
    model: &Model,
    volumes: &mut Volumes,
    service: &mut Service,
    node: &Node,
) -> Translated {
    // The last entry for a target wins, so that an override file can replace a mount.
    let mut mounts = BTreeMap::new();
    for key in ["tmpfs", "volumes"] {
        let Some(list) = node.get(key) else {
            continue;
        };
        for item in list.items()? {
            let findings = &mut reader.findings;
            let parsed = match &item.value {
                _ if key == "tmpfs" => Mount::of_tmpfs(item, findings),
                Value::Text(text) => Mount::of_short_form(item, text, findings),
                _ => Mount::of_long_form(item, findings),
            };
            if let Some(mount) = findings.keep(parsed) {
                mounts.insert(mount.target.clone(), mount);
            }
        }
    }

    for mount in mounts.values() {
        let added = mount.add(reader, model, volumes, service);
        reader.findings.keep(added);
    }
    Ok(())
}

impl<'a> Mount<'a> {
    fn new(item: &'a Node, kind: Kind, target: &Node) -> Translated<Self> {
        Ok(Self {
            item,
            kind,
            source: None,
            target: values::container_path(target)?,
            is_read_only: false,
        })
    }

    fn of_tmpfs(item: &'a Node, findings: &mut Findings) -> Translated<Self> {
        let text = item.text()?;
        let (path, options) = text.split_once(':').unwrap_or((text, ""));
        if !options.is_empty() {
            findings.note(
                item.finding("the options of a tmpfs are ignored: all users may write to it"),
            );
        }
        Self::new(item, Kind::Tmpfs, &item.part(Value::Text(path.to_owned())))
    }

    /// Reads `[SOURCE:]TARGET[:OPTIONS]`.
    fn of_short_form(item: &'a Node, text: &str, findings: &mut Findings) -> Translated<Self> {
        let (source, target, options) = match Vec::from_iter(text.splitn(4, ':'))[..] {
            [target] => (None, target, ""),
            [source, target] => (Some(source), target, ""),
            [source, target, options] => (Some(source), target, options),
            _ => return Err(item.is_not("SOURCE:TARGET or SOURCE:TARGET:ro")),
        };
        let kind = match source {
            Some(source) if source.starts_with(['.', '/', '~']) => Kind::Bind,
            Some("") => return Err(item.finding("the mount has no source before its `:`")),
            _ => Kind::Volume,
        };

        let mut mount = Self::new(item, kind, &item.part(Value::Text(target.to_owned())))?;
        mount.source = source.map(|source| item.part(Value::Text(source.to_owned())));
        for option in options.split(',') {
            match option {
                "" | "rw" => {}
                "ro" => mount.is_read_only = true,
                "z" | "Z" | "cached" | "consistent" | "delegated" | "nocopy" | "private"
                | "rprivate" => {
                    findings.note(item.ignored(option, "the data is inside the VM"));
                }
                _ => {
                    return Err(
                        item.finding("of the options of a mount, Blixard has `ro` and `rw`")
                    );
                }
            }
        }
        Ok(mount)
    }

    fn of_long_form(item: &'a Node, findings: &mut Findings) -> Translated<Self> {
        let kind = item.require("type")?;
        let kind = match kind.text()? {
            "volume" => Kind::Volume,
            "bind" => Kind::Bind,
            "tmpfs" => Kind::Tmpfs,
            _ => return Err(kind.is_not("volume, bind or tmpfs")),
        };

        let mut mount = Self::new(item, kind, item.require("target")?)?;
        for (key, value) in item.fields()? {
            match key {
                "type" | "target" => {}
                "source" => mount.source = Some(value.clone()),
                "read_only" => mount.is_read_only = value.boolean()?,
                "volume" if value.get("subpath").is_some() => {
                    return Err(value.unsupported("subpath", "a volume is mounted as a whole"));
                }
                "bind" | "consistency" | "tmpfs" | "volume" => {
                    if value.entries().is_ok_and(|options| options.is_empty()) {
                        continue;
                    }
                    findings.note(value.ignored(key, "the data is inside the VM"));
                }
                _ => return Err(value.unknown_key(key, "a mount")),
            }
        }
        Ok(mount)
    }

    fn add(
        &self,
        reader: &mut Reader<'_>,
        model: &Model,
        volumes: &mut Volumes,
        service: &mut Service,
    ) -> Translated {
        let storage = match (self.kind, &self.source) {
            (Kind::Tmpfs, _) => Storage::Memory,
            (Kind::Bind, Some(source)) => Storage::Bind(source),
            (Kind::Bind, None) => return Err(self.item.finding("the key `source` is missing")),
            (Kind::Volume, Some(source)) => volumes::read(model, source, &mut reader.findings)?,
            (Kind::Volume, None) => {
                let name = names::volume_for_path(&model.name, &service.name, &self.target);
                Storage::Volume(Volume::new(name, self.item.position.to_string()))
            }
        };

        let target = self.target.clone();
        match storage {
            Storage::Memory if target == "/dev/shm" => {
                let note = "the mount is ignored: /dev/shm may take half of the VM's memory";
                reader.findings.note(self.item.finding(note));
                return Ok(());
            }
            Storage::Memory => {
                self.check_target()?;
                service.definition.container.tmpfs.insert(target);
                return Ok(());
            }
            Storage::Bind(source) => {
                let Some(volume) = self.replace_bind(reader, model, service, source)? else {
                    return Ok(());
                };
                self.check_target()?;
                volumes.mount(service, volume, &target, self.item)?;
            }
            Storage::Volume(volume) => {
                self.check_target()?;
                volumes.mount(service, volume, &target, self.item)?;
            }
            Storage::Share(share) => {
                self.check_target()?;
                let shares = &mut service.definition.container.shares;
                shares.insert(target.clone(), share);
            }
        }
        if self.is_read_only {
            service.definition.container.read_only.insert(target);
        }
        Ok(())
    }

    fn check_target(&self) -> Translated {
        if ContainerSettings::can_mount_at(&self.target) {
            return Ok(());
        }
        Err(self
            .item
            .finding("nothing can be mounted at /, or in /dev, /proc or /sys"))
    }

    /// Adds the config files that replace a path of the host, or returns the volume that replaces it.
    fn replace_bind(
        &self,
        reader: &mut Reader<'_>,
        model: &Model,
        service: &mut Service,
        source: &Node,
    ) -> Translated<Option<Volume>> {
        let path = reader.path_of(source)?;
        let shown = source.shown();
        if let Some((name, reason)) = UNNEEDED_PATHS
            .iter()
            .find(|(name, _)| path == Path::new(name))
        {
            reader.findings.note(self.item.ignored(name, reason));
            return Ok(None);
        }
        let own_path = path.strip_prefix(&model.folder).ok();
        let is_of_system =
            path.parent().is_none() || SYSTEM_FOLDERS.iter().any(|folder| path.starts_with(folder));
        if is_of_system && own_path.is_none() {
            let reason =
                format!("{shown} belongs to the system of a host, which a VM cannot reach");
            return Err(source.finding(reason));
        }

        let is_config = self.is_read_only || self.target.starts_with(SCRIPT_FOLDERS);
        match reader.look_up(&path, source)? {
            Entry::File { .. } => {
                let bytes = config_files::add_file(reader, service, &path, &self.target, source)?;
                if !is_config && bytes == 0 {
                    return Err(source.finding(format!(
                        "{shown} is an empty file that the service would fill: mount a volume at its folder"
                    )));
                }
                if !is_config {
                    let note = format!("the service gets a read-only copy of {shown}");
                    reader.findings.note(source.finding(note));
                }
                Ok(None)
            }
            Entry::Folder(_) if is_config => {
                self.check_target()?;
                // The empty folder hides the image's own files there, as the mount would.
                service.definition.container.tmpfs.insert(self.target.clone());
                config_files::add_folder(reader, service, &path, &self.target, source)?;
                Ok(None)
            }
            Entry::Folder(names) if names.iter().any(|name| !PLACEHOLDERS.contains(&name.as_str())) => {
                Err(source.finding(format!(
                    "{shown} is a folder with content. If that is configuration, add `:ro`. If it is data, \
                     mount a named volume, and fill it with `blixard vm cp FOLDER {}:PATH`",
                    service.definition.name
                )))
            }
            Entry::Missing if self.is_read_only || has_file_ending(&path) => {
                Err(source.finding(format!("{shown} does not exist on this computer")))
            }
            Entry::Missing | Entry::Folder(_) => {
                // The name must not change when the project moves to another folder or computer.
                let identity = match (own_path, source.text()?) {
                    (Some(own_path), _) => own_path,
                    (None, written) => Path::new(written.trim_end_matches('/')),
                };
                let name = names::volume_for_folder(&model.name, &identity.to_string_lossy());
                let note = format!("the data is in the volume {name}, and not in {shown}");
                reader.findings.note(source.finding(note));
                Ok(Some(Volume::new(name, self.item.position.to_string())))
            }
            Entry::Special => Err(source.finding(format!(
                "{shown} is a socket, pipe or device, which a VM cannot reach"
            ))),
        }
    }
}

fn has_file_ending(path: &Path) -> bool {
    let ending = path.extension().unwrap_or_default();
    FILE_ENDINGS.split(' ').any(|known| ending == known)
}
