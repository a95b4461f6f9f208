//! Reads the top-level `volumes`, and keeps the list of the volumes that the services use.

use std::collections::BTreeMap;

use blixard_core::{Mebibytes, NetworkShare, PoolName, VolumeName};

use super::extension;
use super::findings::{Findings, Translated, quoted};
use super::model::Model;
use super::names;
use super::service::Service;
use super::tree::Node;

/// A volume that a service mounts. An existing volume keeps each property that is `None`.
#[derive(Debug, Clone)]
pub(crate) struct Volume {
    pub(crate) name: VolumeName,
    /// File and line that name the volume.
    pub(crate) position: String,
    /// True if the volume has to exist already.
    pub(crate) is_external: bool,
    pub(crate) size: Option<Mebibytes>,
    pub(crate) replicas: Option<u8>,
    pub(crate) pool: Option<PoolName>,
}

impl Volume {
    pub(crate) fn new(name: VolumeName, position: String) -> Self {
        Self {
            name,
            position,
            is_external: false,
            size: None,
            replicas: None,
            pool: None,
        }
    }
}

/// Storage that a top-level volume describes.
pub(super) enum Storage<'a> {
    Volume(Volume),
    Share(NetworkShare),
    Memory,
    /// A path of the host.
    Bind(&'a Node),
}

/// The volumes in use, each with the name of its service.
#[derive(Default)]
pub(super) struct Volumes(BTreeMap<VolumeName, (Volume, String)>);

impl Volumes {
    /// Mounts a volume in a service. `item` is the entry of the service's `volumes`.
    pub(super) fn mount(
        &mut self,
        service: &mut Service,
        volume: Volume,
        target: &str,
        item: &Node,
    ) -> Translated {
        let name = volume.name.clone();
        if let Some((_, user)) = self.0.get(&name) {
            return Err(item.finding(format!(
                "the service {} mounts this volume already, and a volume has one VM and one path; \
                 an NFS or CIFS share can have several",
                quoted(user)
            )));
        }
        self.0.insert(name.clone(), (volume, service.name.clone()));

        let definition = &mut service.definition;
        definition.volumes.push(name.clone());
        definition.container.mounts.insert(name, target.to_owned());
        Ok(())
    }

    pub(super) fn into_list(self) -> Vec<Volume> {
        self.0.into_values().map(|(volume, _)| volume).collect()
    }
}

/// Reads the top-level volume that `source` names.
pub(super) fn read<'a>(
    model: &'a Model,
    source: &Node,
    findings: &mut Findings,
) -> Translated<Storage<'a>> {
    let key = source.text()?;
    let declared = model.declared("volumes", key);
    let declared = declared.ok_or_else(|| source.is_not("among the top-level `volumes`"))?;
    for (key, value) in declared.fields()? {
        match key {
            "driver_opts" | "external" | "name" => {}
            "driver" if value.text()? == "local" => {}
            "driver" => return Err(value.unsupported(key, "Blixard has no volume plugins")),
            "labels" => findings.note(value.ignored(key, "a volume has no labels")),
            _ => return Err(value.unknown_key(key, "a volume")),
        }
    }
    if let Some(options) = declared.get("driver_opts") {
        if let Some(own) = declared.get(extension::KEY) {
            findings.note(own.ignored(extension::KEY, "`driver_opts` names the storage"));
        }
        return storage_of(options, findings);
    }

    let docker = model.docker_name(key, declared)?;
    let mut volume = Volume::new(names::volume(&docker.name), declared.position.to_string());
    volume.is_external = docker.is_external;
    if let Some(own) = declared.get(extension::KEY) {
        for (key, value) in own.fields()? {
            match key {
                "size" => volume.size = Some(value.parse(extension::SIZE)?),
                "replicas" => volume.replicas = Some(value.parse(extension::NUMBER)?),
                "pool" => volume.pool = Some(value.parse(extension::POOL)?),
                _ => return Err(value.unknown_key(key, "the `x-blixard` of a volume")),
            }
        }
    }
    Ok(Storage::Volume(volume))
}

/// Reads `driver_opts`, which are the arguments of `mount`.
fn storage_of<'a>(node: &'a Node, findings: &mut Findings) -> Translated<Storage<'a>> {
    for (key, value) in node.fields()? {
        if !matches!(key, "type" | "device" | "o") {
            return Err(value.unknown_key(key, "`driver_opts`"));
        }
    }
    let device = node.require("device")?;
    let options = node
        .get("o")
        .map(Node::text)
        .transpose()?
        .unwrap_or_default();
    let mut options = Vec::from_iter(options.split(',').filter(|option| !option.is_empty()));
    if options.contains(&"bind") {
        return Ok(Storage::Bind(device));
    }

    let kind = node.require("type")?;
    let mut share = NetworkShare::default();
    share.source = device.text()?.to_owned();
    match kind.text()? {
        "tmpfs" => {
            if let Some(given) = node.get("o") {
                findings.note(given.ignored("o", "a tmpfs may take half of the VM's memory"));
            }
            return Ok(Storage::Memory);
        }
        "cifs" | "smb3" => {}
        "nfs" | "nfs4" => {
            // Docker passes the server as the option `addr`, and the device may then lack it.
            let address = options
                .iter()
                .find_map(|option| option.strip_prefix("addr="));
            if let Some(address) = address {
                let export = share.source.rsplit(':').next().unwrap_or_default();
                share.source = format!("{address}:{export}");
            }
            options.retain(|option| !option.starts_with("addr="));
            if kind.text()? == "nfs4" && !options.iter().any(|option| option.contains("vers=")) {
                options.push("vers=4");
            }
        }
        _ => return Err(kind.is_not("nfs, cifs or tmpfs")),
    }
    if share.file_system().is_none() {
        return Err(device.is_not("`:/EXPORT` with the option `addr`, or `//SERVER/SHARE`"));
    }
    share.options = options.join(",");
    Ok(Storage::Share(share))
}
