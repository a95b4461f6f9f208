//! `blixard vm create`: builds the requests from flags and files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use blixard_api::{Client, CreateVm, ImageView, VmView};
use blixard_core::{
    ConfigSource, DiskFormat, DiskPart, ImageName, Manifest, NodeId, PublishedPort, RestartPolicy, Seed, Strategy,
    VmChange, VmName,
};
use blixard_hypervisor::VCPUS_MAX;
use clap::{Args, ValueEnum};
use tokio::io::AsyncReadExt;
use tokio_util::io::StreamReader;

use super::super::image::{self, library};
use super::super::output::{self, Output};
use super::super::values::{self, Label};
use super::set::Properties;
use super::{Waiting, ssh_keys, user_data};
use crate::failure::Failure;

/// Memory of a VM whose image has no other need.
const MEMORY_MIB: u64 = 512;
/// Memory of a VM that boots a CD. Installers and live systems unpack themselves into it.
const CD_MEMORY_MIB: u64 = 2048;
/// Size below which a hybrid CD is a tool such as a memory test, and no installer.
const INSTALLER_BYTES_MIN: u64 = 32 << 20;
const CD_SIGNATURE: &[u8] = b"CD001";
const CD_SIGNATURE_AT: usize = 32_769;
/// Longest wait for the first bytes of an image.
const PEEK_TIME_MAX: Duration = Duration::from_secs(10);

/// Strategy for choosing among suitable nodes.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum StrategyName {
    /// The emptiest node.
    Spread,
    /// The fullest node that still has enough resources.
    Pack,
}

/// Arguments of `blixard vm create`.
#[derive(Debug, Args)]
pub(in crate::cli) struct Create {
    /// The name of the vm and host name of its guest: lower-case letters, digits and `-`.
    #[arg(value_name = "NAME")]
    name: VmName,
    /// Boot this image.
    #[arg(long, value_name = "NAME", required_unless_present = "cdrom")]
    image: Option<ImageName>,
    /// Boot this image or ISO file as a CD, to install on an empty disk of the size of --disk. `blixard vm screen` shows
    /// the installer.
    #[arg(long, value_name = "NAME|FILE", conflicts_with_all = ["image", "lazy"], requires = "disk")]
    cdrom: Option<String>,
    /// Create this many vms, named NAME-1, NAME-2 and so on.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    count: Option<u32>,
    #[command(flatten)]
    settings: Settings,
    /// Create the vm without starting it.
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    pub(super) waiting: Waiting,
    #[command(flatten)]
    pub(super) output: Output,
}

/// Settings of a new vm.
#[derive(Debug, Args)]
pub(super) struct Settings {
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(VCPUS_MAX)))]
    #[arg(help = format!("Set the number of virtual processors: 1 to {VCPUS_MAX}"))]
    vcpus: u32,
    /// Set the memory size, as in 256M or 4G. Default: the size that `blixard image search` lists for the image, else
    /// 512M; at least 2G for a CD.
    #[arg(long, value_name = "SIZE", value_parser = values::mebibytes)]
    memory: Option<u64>,
    /// Set the disk size, as in 10G. Default: the size that `blixard image search` lists for the image, else that of the
    /// image's disk.
    #[arg(long, value_name = "SIZE", value_parser = values::mebibytes)]
    disk: Option<u64>,
    /// Run the vm on this node only.
    #[arg(long, value_name = "N", value_parser = values::node_id)]
    node: Option<NodeId>,
    /// Run the vm only on nodes with this label. May be repeated.
    #[arg(long = "require", value_name = "KEY=VALUE", value_parser = values::label)]
    require: Vec<Label>,
    /// Keep the vms of this group on different nodes.
    #[arg(long, value_name = "GROUP")]
    anti_affinity: Option<String>,
    /// Select how to choose among suitable nodes.
    #[arg(long, value_enum, default_value_t = StrategyName::Spread)]
    strategy: StrategyName,
    /// Publish a port of the guest on its host: [ADDRESS:]HOST_PORT:GUEST_PORT[/tcp|/udp]. May be repeated.
    #[arg(long = "publish", value_name = "PORTS")]
    publish: Vec<PublishedPort>,
    /// Pass this file to cloud-init in the guest as user data.
    #[arg(long, value_name = "FILE")]
    user_data: Option<PathBuf>,
    /// Do not check that cloud-init can read the user data.
    #[arg(long, requires = "user_data")]
    no_check: bool,
    /// Allow ssh logins with this public key, with the keys in this file, or, for `agent`, with those of your
    /// ssh-agent. May be repeated.
    // A private key begins with hyphens, and the error about an unknown flag would print it.
    #[arg(long = "ssh-key", value_name = "FILE|KEY", allow_hyphen_values = true)]
    ssh_keys: Vec<String>,
    /// Write a file in the guest at its first boot, by cloud-init. Its content is the current value of a document's
    /// key. May be repeated.
    #[arg(long = "config-file", value_name = "PATH=doc:DOCUMENT/KEY")]
    config_files: Vec<ConfigSource>,
    /// Set when a guest that ends by itself is restarted: always, never, on-failure or on-failure:LIMIT.
    #[arg(long, value_name = "POLICY", default_value = "on-failure", value_parser = values::restart_policy)]
    restart: RestartPolicy,
    /// Boot before the whole image is on the node. The guest reads the rest as it arrives. Default for large images.
    #[arg(long, conflicts_with = "no_lazy")]
    lazy: bool,
    /// Boot only when the whole image is on the node.
    #[arg(long)]
    no_lazy: bool,
    /// Do not prepare the guest for `blixard vm ssh`: add no login for root, and install no guest agent.
    #[arg(long)]
    no_login: bool,
    #[command(flatten)]
    properties: Properties,
}

/// Requests that create a vm.
#[derive(Debug, Clone)]
pub(super) struct NewVm {
    pub(super) request: CreateVm,
    /// Properties that the request cannot have, because its fields are those of release 0.1.0.
    change: VmChange,
}

impl NewVm {
    /// Creates the vm. Leaves none behind if its properties are refused.
    pub(super) async fn create(&self, client: &Client) -> anyhow::Result<VmView> {
        if self.change == VmChange::default() {
            return Ok(client.create_vm(&self.request).await?);
        }
        let name = &self.request.name;
        client.create_vm(&CreateVm { start: false, ..self.request.clone() }).await?;
        match client.change_vm(name, &self.change).await {
            Ok(_) if self.request.start => Ok(client.start_vm(name).await?),
            Ok(view) => Ok(view),
            Err(error) => {
                client.delete_vm(name).await.with_context(|| format!("delete the incomplete vm {name} ({error})"))?;
                Err(error.into())
            }
        }
    }
}

impl Create {
    /// Returns the ISO file to import, if `--cdrom` names one.
    fn cd_file(&self) -> Option<&Path> {
        self.cdrom.as_deref().map(Path::new).filter(|path| path.is_file())
    }

    /// Imports the file of `--cdrom`, and completes the requests with the sizes that the image needs.
    pub(super) async fn prepare(&self, client: &Client, vms: &mut [NewVm]) -> anyhow::Result<()> {
        let name = &vms[0].request.image;
        if let Some(file) = self.cd_file() {
            image::import_file(client, name, file).await?;
        }

        let is_unsized = self.settings.memory.is_none() || self.settings.disk.is_none();
        let entry = if is_unsized { library::find_imported(name).await } else { None };
        self.settings.size(client, vms, entry.as_ref()).await
    }

    /// Builds the requests for each vm.
    pub(super) fn vms(&self) -> anyhow::Result<Vec<NewVm>> {
        let image = match (&self.image, self.cd_file(), self.cdrom.as_deref().unwrap_or_default()) {
            (Some(image), ..) => image.clone(),
            (None, Some(file), _) => image::name_after(&file.to_string_lossy())?,
            (None, None, name) => name.parse().map_err(|_| {
                let failure = format!("--cdrom: {} is neither a file nor an image", image::without_secrets(name));
                Failure::usage(failure).next_step("`blixard image import` downloads an ISO from a URL")
            })?,
        };
        let mut vm = self.settings.vm(self.name.clone(), image)?;
        vm.request.start = !self.no_start;
        vm.change.cdrom = self.cdrom.is_some().then_some(true);
        let Some(count) = self.count else { return Ok(vec![vm]) };
        let numbered = |number| {
            let mut vm = vm.clone();
            vm.request.name = format!("{}-{number}", self.name).parse().map_err(Failure::usage)?;
            Ok(vm)
        };
        (1..=count).map(numbered).collect()
    }
}

impl Settings {
    /// Builds the request from the flags and the files that they name.
    ///
    /// # Errors
    /// Fails when a file cannot be read, or its content is invalid for its flag.
    pub(super) fn vm(&self, name: VmName, image: ImageName) -> anyhow::Result<NewVm> {
        let user_data = self.user_data.as_deref().map(user_data::read).transpose().context("--user-data")?;
        let mut ssh_keys = Vec::new();
        for value in &self.ssh_keys {
            ssh_keys.extend(ssh_keys::read(value).context("--ssh-key")?);
        }
        if let Some(text) = user_data.as_ref().filter(|_| !self.no_check)
            && let Some(warning) = user_data::check(text, !ssh_keys.is_empty()).context("--user-data")?
        {
            output::note(&format!("warning: {warning}"));
        }
        let mut change = self.properties.change();
        change.login = self.no_login.then_some(false);
        let request = CreateVm {
            name,
            image,
            vcpus: self.vcpus,
            memory_mib: self.memory.unwrap_or(MEMORY_MIB),
            disk_mib: self.disk,
            publish: self.publish.clone(),
            seed: Seed { user_data, ssh_keys },
            require: self.require.iter().map(|label| (label.key.clone(), label.value.clone())).collect(),
            anti_affinity: self.anti_affinity.clone(),
            strategy: match self.strategy {
                StrategyName::Spread => Strategy::Spread,
                StrategyName::Pack => Strategy::Pack,
            },
            node: self.node,
            restart: self.restart,
            config_files: self.config_files.clone(),
            lazy: (self.lazy || self.no_lazy).then_some(self.lazy),
            start: true,
        };
        Ok(NewVm { request, change })
    }

    /// Gives VMs of one image the memory and disk that its system needs, unless flags have set them.
    pub(super) async fn size(
        &self,
        client: &Client,
        vms: &mut [NewVm],
        entry: Option<&image::Entry>,
    ) -> anyhow::Result<()> {
        let is_set = self.memory.is_some() && (self.disk.is_some() || entry.is_none());
        let Some(first) = vms.first().filter(|_| !is_set) else { return Ok(()) };
        let image = client.image(&first.request.image).await?;
        // The library has only bootable disks, so a kernel has the name of an entry by chance.
        let Manifest::Disk(disk) = &image.manifest else { return Ok(()) };

        let (listed_memory_mib, listed_disk_mib) =
            entry.map_or((None, None), |entry| (entry.memory_mib, entry.disk_mib));
        let memory_mib = match self.memory {
            Some(mib) => mib,
            // An installer may have been imported under the name of a cloud image, which needs less.
            None if first.change.cdrom == Some(true) || is_cd(client, &image, disk).await => {
                listed_memory_mib.unwrap_or(0).max(CD_MEMORY_MIB)
            }
            None => listed_memory_mib.unwrap_or(MEMORY_MIB),
        };
        let disk_mib = self.disk.or(listed_disk_mib.map(|mib| mib.max(disk.virtual_bytes.div_ceil(1 << 20))));

        // A node may be too small for sizes that the user has not asked for, so the user learns of them.
        let mut chosen = Vec::new();
        if self.memory.is_none() && memory_mib != MEMORY_MIB {
            chosen.push(format!("{} of memory (--memory)", output::mebibytes(memory_mib)));
        }
        if let (None, Some(mib)) = (self.disk, disk_mib) {
            chosen.push(format!("{} of disk (--disk)", output::mebibytes(mib)));
        }
        if !chosen.is_empty() {
            output::note(&format!("note: a VM of {} gets {}", image.name, chosen.join(" and ")));
        }

        for vm in vms {
            (vm.request.memory_mib, vm.request.disk_mib) = (memory_mib, disk_mib);
        }
        Ok(())
    }
}

/// Returns true if an image is a CD. A hybrid one boots as a disk, so only its content tells.
async fn is_cd(client: &Client, image: &ImageView, disk: &DiskPart) -> bool {
    if image.boot_mode.cdrom || disk.format != DiskFormat::Raw || disk.virtual_bytes < INSTALLER_BYTES_MIN {
        return image.boot_mode.cdrom;
    }

    let signature = async {
        let content = client.export_image(&image.name, "disk").await.ok()?;
        let mut head = vec![0; CD_SIGNATURE_AT + CD_SIGNATURE.len()];
        std::pin::pin!(StreamReader::new(content)).read_exact(&mut head).await.ok()?;
        Some(head.ends_with(CD_SIGNATURE))
    };
    // A VM can be created while no holder of its image is reachable.
    tokio::time::timeout(PEEK_TIME_MAX, signature).await == Ok(Some(true))
}
