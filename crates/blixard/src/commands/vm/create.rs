//! `blixard vm create`: builds the definitions of new VMs from flags and files.

use std::path::Path;

use anyhow::Context;
use blixard_api::{
    Client, ClientError, DefaultsQuery, DefinedView, PutDefinition, VmBatch, VmStep, VmView,
    first_boot,
};
use blixard_core::limits::NEW_VCPUS_MAX;
use blixard_core::{
    CdDrive, FirstBoot, ImageNeeds, Manifest, Mebibytes, Publication, RestartPolicy, VmDefinition,
    VmName,
};
use blixard_images::Entry;
use clap::{ArgGroup, Args, ValueEnum};
use tokio_util::io::StreamReader;

use super::super::image::{self, ImageArgument};
use super::container_volumes::NewVolumes;
use super::properties::{Properties, ReleasedProperties};
use super::{Waiting, released};
use crate::failure::Failure;
use crate::support::output::{self, Output};
use crate::support::{hosts, values};

/// Arguments of `blixard vm create`.
#[derive(Debug, Args)]
pub(in crate::commands) struct Create {
    /// The name of the VM and host name of its guest: lower-case letters, digits and `-`.
    #[arg(value_name = "NAME")]
    name: VmName,
    /// Boot this image, or a container such as docker.io/library/nginx.
    #[arg(long, value_name = "NAME", required_unless_present = "cdrom")]
    image: Option<ImageArgument>,
    /// Boot this image or ISO file as a CD, to install on an empty disk of the size of --disk. `blixard vm screen` shows
    /// the installer.
    #[arg(long, value_name = "NAME|FILE", conflicts_with_all = ["image", "lazy"], requires = "sized")]
    cdrom: Option<String>,
    /// Create this many VMs, named NAME-1, NAME-2 and so on.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    count: Option<u32>,
    #[command(flatten)]
    settings: Settings,
    /// Create the VM without starting it.
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    pub(super) waiting: Waiting,
    #[command(flatten)]
    pub(super) output: Output,
    /// Run this command in a container instead of the image's command.
    #[arg(value_name = "COMMAND", last = true)]
    command: Vec<String>,
}

/// Operating system whose needs a new VM meets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum System {
    /// UEFI with Secure Boot, a TPM, SATA, e1000e, local time, 2 CPUs, 4G of memory, and for --cdrom a disk of 64G.
    Windows,
}

/// Settings of a new vm.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("sized").args(["disk", "os"]).multiple(true)))]
pub(super) struct Settings {
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(NEW_VCPUS_MAX)))]
    #[arg(help = format!("Set the number of virtual CPUs: 1 to {NEW_VCPUS_MAX}. Default: 1"))]
    vcpus: Option<u32>,
    /// Choose the hardware that this operating system needs. Other flags override individual settings.
    #[arg(long, value_name = "SYSTEM", value_enum)]
    os: Option<System>,
    /// Set the memory size, as in 256M or 4G. Default: the size that `blixard image search` lists for the image, else
    /// 512M; at least 2G for a CD.
    #[arg(long, value_name = "SIZE", value_parser = values::mebibytes)]
    memory: Option<u64>,
    /// Set the disk size, as in 10G. Default: the size that `blixard image search` lists for the image, else that of the
    /// image's disk, and for a container 4G more.
    #[arg(long, value_name = "SIZE", value_parser = values::mebibytes)]
    disk: Option<u64>,
    /// Publish a port of the guest on its host: [ADDRESS:]HOST_PORT:GUEST_PORT[/tcp|/udp]. With @HOST, @KEY=VALUE
    /// or @all at the end, those hosts listen instead. May be repeated.
    #[arg(short, long = "publish", value_name = "PORTS", value_parser = hosts::parse_with_host::<Publication>)]
    publish: Vec<Publication>,
    /// Set when to restart a guest that shuts down or crashes: always, never, on-failure or on-failure:LIMIT. Default:
    /// on-failure, and never for a container that `blixard run` follows.
    #[arg(long, value_name = "POLICY", value_parser = values::restart_policy)]
    pub(super) restart: Option<RestartPolicy>,
    /// Boot before the whole image is on the host. The rest is fetched while the guest runs. Default for large images.
    #[arg(long, conflicts_with = "no_lazy")]
    lazy: bool,
    /// Boot only when the whole image is on the host.
    #[arg(long)]
    no_lazy: bool,
    #[command(flatten)]
    released: ReleasedProperties,
    #[command(flatten)]
    properties: Properties,
}

/// Creates a VM.
pub(super) async fn send(client: &Client, request: &PutDefinition) -> anyhow::Result<VmView> {
    let name = &request.definition.name;
    let result = client.put_definition(name, request).await;
    created(client, request, result.map(Some)).await
}

/// Creates VMs, and the volumes that their containers lack.
pub(super) async fn send_all_with_volumes(
    client: &Client,
    requests: &mut [PutDefinition],
) -> anyhow::Result<Vec<anyhow::Result<VmView>>> {
    let Some(first) = requests.first().map(|request| &request.definition) else {
        return Ok(Vec::new());
    };
    // All VMs of a command have one image. If it is missing, the node reports that for each VM.
    let importer = &image::client_for(client, &first.name);
    let image = importer.image(&first.image).await;
    if !image.is_ok_and(|image| image.manifest.is_container()) {
        return Ok(send_all(client, requests).await);
    }

    let mut volumes = NewVolumes::default();
    let created = async {
        for request in requests.iter_mut() {
            volumes
                .provide(importer, &mut request.definition, true)
                .await?;
        }
        Ok(send_all(client, requests).await)
    };
    let created = created.await;
    volumes.delete_unused(importer).await;
    created
}

/// Creates VMs. A failure does not affect the others.
pub(super) async fn send_all(
    client: &Client,
    requests: &[PutDefinition],
) -> Vec<anyhow::Result<VmView>> {
    let steps = requests.iter().cloned().map(Box::new).map(VmStep::Put);
    let results = client.change_vms(&VmBatch::new(steps.collect())).await;
    let mut views = Vec::new();
    for (request, result) in requests.iter().zip(results) {
        views.push(created(client, request, result.map(|view| view.defined)).await);
    }
    let names = Vec::from_iter(
        requests
            .iter()
            .map(|request| request.definition.name.clone()),
    );
    super::name_the_rest(views, &names)
}

/// Returns the VM that `request` has created. If the node is too old for the request, creates the VM with the requests
/// of older releases instead.
async fn created(
    client: &Client,
    request: &PutDefinition,
    result: Result<Option<DefinedView>, ClientError>,
) -> anyhow::Result<VmView> {
    let error = match result {
        Ok(defined) => {
            if let Some(defined) = &defined {
                print_warnings(request, &defined.warnings);
            }
            for route in &request.definition.card().domains {
                output::note(&format!(
                    "note: `blixard domain show {}` has its DNS records and its certificate",
                    route.name
                ));
            }
            return defined
                .and_then(|defined| defined.vm)
                .context("the node's response has no VM");
        }
        Err(error) => error,
    };
    match released::Requests::of(request).filter(|_| error.needs_upgrade()) {
        Some(requests) => requests.send(client).await,
        None => Err(with_tip_on_library(error.into(), &request.definition.image)),
    }
}

/// Prints the node's warnings about a new VM.
pub(super) fn print_warnings(request: &PutDefinition, warnings: &[String]) {
    let files = &request.definition.first_boot;
    for warning in unprinted(warnings, files, !request.unchecked_user_data) {
        output::note(&format!("warning: {}", output::sentence(warning)));
    }
}

/// Leaves out the warning about the user data in `files`, which `Properties::read` has printed already.
fn unprinted<'a>(warnings: &'a [String], files: &FirstBoot, is_checked: bool) -> Vec<&'a str> {
    let printed = first_boot::check(files, &FirstBoot::default(), is_checked).unwrap_or_default();
    let warnings = warnings.iter().map(String::as_str);
    warnings
        .filter(|warning| Some(*warning) != printed)
        .collect()
}

/// Names the command that downloads a missing image, if the library has one of that name.
fn with_tip_on_library(error: anyhow::Error, image: &blixard_core::ImageName) -> anyhow::Error {
    let code = blixard_api::ErrorCode::ImageNotFound;
    let is_missing = error
        .downcast_ref::<ClientError>()
        .is_some_and(|error| error.code() == code);
    if !is_missing || blixard_images::built_in_entry(image).is_none() {
        return error;
    }
    let failure = Failure::new(crate::failure::Exit::NotFound, error).code(code);
    failure
        .next_step(format!("`blixard image import {image}` downloads it"))
        .into()
}

impl Create {
    /// Returns the ISO file to import, if `--cdrom` names one.
    fn cd_file(&self) -> Option<&Path> {
        self.cdrom
            .as_deref()
            .map(Path::new)
            .filter(|path| path.is_file())
    }

    /// Imports the container image that `--image` refers to, or the file of `--cdrom`. Then completes the requests with
    /// the sizes that the image needs.
    pub(super) async fn prepare(
        &self,
        client: &Client,
        vms: &mut [PutDefinition],
    ) -> anyhow::Result<()> {
        let client = &image::client_for(client, &self.name);
        if let Some(image) = &self.image {
            let name = image.provide(client, None).await?;
            for vm in vms.iter_mut() {
                image.give_to(&mut vm.definition, name.clone());
            }
        }
        let name = &vms[0].definition.image;
        if let Some(file) = self.cd_file() {
            image::import_file(client, name, file, image::Purpose::Boot).await?;
        }

        let is_unsized = self.settings.memory.is_none() || self.settings.disk.is_none();
        let entry = if is_unsized {
            image::library().find_imported(name).await
        } else {
            None
        };
        let completed = self.settings.complete(client, vms, entry.as_ref()).await;
        completed.map_err(|error| match vms.first() {
            Some(first) => with_tip_on_library(error, &first.definition.image),
            None => error,
        })
    }

    /// Builds the requests for each vm.
    pub(super) fn vms(&self) -> anyhow::Result<Vec<PutDefinition>> {
        let image = match (
            &self.image,
            self.cd_file(),
            self.cdrom.as_deref().unwrap_or_default(),
        ) {
            (Some(image), ..) => image.short_name()?,
            (None, Some(file), _) => image::name_after(&file.to_string_lossy())?,
            (None, None, name) => name.parse().map_err(|_| {
                let failure = format!(
                    "--cdrom: {} is neither a file nor an image",
                    blixard_images::without_secrets(name)
                );
                Failure::usage(failure)
                    .next_step("`blixard image import` downloads an ISO from a URL")
            })?,
        };
        let mut definition = VmDefinition::new(self.name.clone(), image);
        definition.cdrom = self.cdrom.is_some();
        definition.container.command = Some(self.command.clone()).filter(|words| !words.is_empty());
        let mut vm = self.settings.vm(definition)?;
        vm.start = !self.no_start;
        let Some(count) = self.count else {
            return Ok(vec![vm]);
        };
        let numbered = |number| {
            let mut vm = vm.clone();
            let name = format!("{}-{number}", self.name.base()).parse::<VmName>();
            vm.definition.name = name
                .map_err(Failure::usage)?
                .in_project(&self.name.project_name());
            Ok(vm)
        };
        (1..=count).map(numbered).collect()
    }
}

impl Settings {
    /// Builds the request: changes a definition by the flags and the files that they name.
    ///
    /// # Errors
    /// Fails when a file cannot be read, or its content is invalid for its flag.
    pub(super) fn vm(&self, mut definition: VmDefinition) -> anyhow::Result<PutDefinition> {
        if self.os == Some(System::Windows) {
            definition.suit_windows();
        }
        definition.vcpus = self.vcpus.unwrap_or(definition.vcpus);
        definition.memory = self.memory.map_or(definition.memory, Mebibytes);
        if let Some(mib) = self.disk {
            definition.set_disk_size(Mebibytes(mib));
        }
        definition.publish(&self.publish);
        definition.restart = self.restart.unwrap_or_default();
        definition.lazy = (self.lazy || self.no_lazy).then_some(self.lazy);

        let edits = self.properties.read()?;
        self.released.change().edit(&mut definition)?;
        edits.edit(&mut definition, true)?;

        let mut request = PutDefinition::new(definition);
        request.only_new = true;
        request.unchecked_user_data = edits.has_unchecked_user_data();
        Ok(request)
    }

    /// Lets flags such as `--ha=off` win over the policies that select these VMs.
    pub(super) async fn override_policies(
        &self,
        client: &Client,
        vms: &mut [PutDefinition],
    ) -> anyhow::Result<()> {
        let flags = self.properties.policy_flags();
        flags.override_policies(client, vms).await
    }

    /// Completes the requests for VMs that share one image: exceptions from policies, the installer's CD drive, and
    /// default sizes. `entry` is what the user's library lists for the image.
    pub(super) async fn complete(
        &self,
        client: &Client,
        vms: &mut [PutDefinition],
        entry: Option<&Entry>,
    ) -> anyhow::Result<()> {
        self.override_policies(client, vms).await?;

        // If the image boots as a CD, it gets the first drive, and the drives of --cd follow.
        if let Some(first) = vms
            .first()
            .map(|vm| &vm.definition)
            .filter(|definition| !definition.hardware.cds.is_empty())
            && (first.cdrom || client.image(&first.image).await?.boot_mode.cdrom)
        {
            let installer = CdDrive::new(Some(first.image.clone()));
            for drives in vms
                .iter_mut()
                .map(|vm| &mut vm.definition.hardware.cds)
                .filter(|cds| !cds.contains(&installer))
            {
                drives.insert(0, installer.clone());
            }
        }
        // `--os` has chosen the sizes already.
        if self.os.is_some() {
            Ok(())
        } else {
            self.size(client, vms, entry).await
        }
    }

    /// Gives VMs of one image the memory and disk that its system needs, unless flags have set them.
    async fn size(
        &self,
        client: &Client,
        vms: &mut [PutDefinition],
        entry: Option<&Entry>,
    ) -> anyhow::Result<()> {
        let is_set = self.memory.is_some() && self.disk.is_some();
        let Some(first) = vms.first().filter(|_| !is_set) else {
            return Ok(());
        };
        let image = first.definition.image.clone();
        let plain_memory = first.definition.memory;
        let defaults = defaults_for(client, &first.definition, entry).await?;
        let disk = defaults.disks.first().map(|disk| disk.size);

        // A note names the sizes that were chosen for the user, because a node may be too small for them.
        let mut chosen = Vec::new();
        if self.memory.is_none() && defaults.memory != plain_memory {
            chosen.push(format!(
                "{} of memory (--memory)",
                output::mebibytes(defaults.memory.0)
            ));
            for vm in vms.iter_mut() {
                vm.definition.memory = defaults.memory;
            }
        }
        if let Some(size) = disk.filter(|_| self.disk.is_none()) {
            chosen.push(format!("{} of disk (--disk)", output::mebibytes(size.0)));
            for vm in vms.iter_mut() {
                vm.definition.set_disk_size(size);
            }
        }
        if !chosen.is_empty() {
            output::note(&format!(
                "note: a VM of {image} gets {}",
                chosen.join(" and ")
            ));
        }
        Ok(())
    }
}

/// Asks the node for the sizes of a new VM. `entry` is what the user's library lists for its image.
async fn defaults_for(
    client: &Client,
    vm: &VmDefinition,
    entry: Option<&Entry>,
) -> anyhow::Result<VmDefinition> {
    let mut query = DefaultsQuery::new(vm.image.clone());
    query.cdrom = vm.cdrom;
    query.own_entry = true;
    query.memory_mib = entry.and_then(|entry| entry.memory_mib);
    query.disk_mib = entry.and_then(|entry| entry.disk_mib);
    // The node returns defaults even for an image that the cluster lacks. This request reports a missing image first.
    let image = client.image(&vm.image).await?;
    match client.defaults(&query).await {
        Err(error) if error.needs_upgrade() => {}
        answer => return Ok(answer?),
    }

    // A node of release 0.3.0 does not know that request, so the client computes the defaults itself.
    let mut defaults = VmDefinition::new(vm.name.clone(), vm.image.clone());
    if let Manifest::Disk(disk) = image.manifest {
        let mut needs = ImageNeeds::default();
        needs.listed_memory = query.memory_mib.map(Mebibytes);
        needs.listed_disk = query.disk_mib.map(Mebibytes);
        needs.virtual_bytes = disk.virtual_bytes;
        let content = async {
            let content = client.export_image(&vm.image, "disk").await;
            content.ok().map(StreamReader::new)
        };
        needs.is_cd = vm.cdrom
            || image.boot_mode.cdrom
            || blixard_images::is_hybrid_installer(&disk, content).await;
        defaults.suit_image(needs);
    }
    Ok(defaults)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAINd5ghFcWbX4O35L7wXzNaHJFlOcWG82yiLkfy7XpUys";

    #[test]
    fn user_data_hides_only_its_own_warning() {
        let mut files = FirstBoot::default();
        files.user_data = Some("#cloud-config\nusers: [ada]\n".to_owned());
        files.ssh_keys = vec![KEY.to_owned()];
        let own =
            first_boot::check(&files, &FirstBoot::default(), true).expect("accepted user data");
        let warnings = [own.expect("a warning"), "the pool is small"].map(str::to_owned);
        assert_eq!(unprinted(&warnings, &files, true), ["the pool is small"]);
    }
}
