//! `blixard vm import`: creates a VM with the disks and the hardware of another hypervisor's VM.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::bail;
use blixard_api::{Client, PutDefinition, VmView};
use blixard_client::import::{Upload, VmDisk};
use blixard_core::{Mebibytes, VmDefinition, VmName, VolumeName};
use blixard_disks::{ForeignDisk, ForeignFiles, ForeignVm, InspectError};
use clap::Args;
use parking_lot::Mutex;
use serde::Serialize;

use super::super::image;
use super::create::{self, Settings};
use super::wait::{Goal, Wait};
use super::{Waiting, text};
use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::files;
use crate::support::output::{self, Output, Table};
use crate::support::progress::StatusLine;

/// Arguments of `blixard vm import`.
#[derive(Debug, Args)]
pub(in crate::commands) struct Import {
    /// An OVA or OVF, a .vmx of VMware, the XML file of a libvirt domain, or the configuration of a Proxmox VM. The VM
    /// must be shut down.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Set the name of the VM. Default: the one in the file.
    #[arg(long, value_name = "NAME")]
    name: Option<VmName>,
    /// Read the disks from this folder. Default: the folder of the file. No file outside that folder is opened.
    #[arg(long = "disks", value_name = "FOLDER")]
    folder: Option<PathBuf>,
    /// Boot from the disk with this file name. Default: the boot disk that the imported file names, else the first disk
    /// with an
    /// operating system.
    #[arg(long, value_name = "FILE_NAME")]
    boot_disk: Option<String>,
    /// Only read the disks, and show what would be created and what cannot be kept. This needs no cluster.
    #[arg(long)]
    dry_run: bool,
    /// Start the VM.
    #[arg(long)]
    start: bool,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    waiting: Waiting,
    #[command(flatten)]
    output: Output,
}

/// Description of the VM and the disks that an import creates.
#[derive(Debug, Serialize)]
struct Plan {
    format: &'static str,
    definition: VmDefinition,
    /// The VM's own disk, then its volumes.
    disks: Vec<PlannedDisk>,
    not_kept: Vec<String>,
    /// The VM, once it exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    vm: Option<VmView>,
}

#[derive(Debug, Serialize)]
struct PlannedDisk {
    /// `None` for an empty disk.
    file: Option<String>,
    /// `None` for the VM's own disk.
    volume: Option<VolumeName>,
    #[serde(skip)]
    source: ForeignDisk,
}

impl Import {
    pub(super) async fn run(&self, node: &NodeAddress) -> anyhow::Result<()> {
        let file = self.file.clone();
        let folder = self.folder.clone();
        let boot_disk = self.boot_disk.clone();
        let line = StatusLine::start();
        let open = move || {
            let (mut foreign, mut files) = ForeignVm::open(&file, folder.as_deref())?;
            let report = |step: &str, bytes| {
                line.set(&format!(
                    "finding the boot disk: {step}: {}",
                    output::bytes(bytes)
                ));
            };
            let scratch = files::scratch_folder();
            files.choose_boot_disk(&mut foreign, boot_disk.as_deref(), &scratch, &report)?;
            Ok((foreign, files))
        };
        let (foreign, files) = tokio::task::spawn_blocking(open).await?.map_err(refusal)?;
        let (mut plan, mut request) = self.plan(foreign)?;
        if let Err(rejection) = request.definition.check_limits() {
            bail!(Failure::new(Exit::Conflict, rejection.to_string()));
        }

        let files = Arc::new(Mutex::new(files));
        if self.dry_run {
            // Some defects of a disk show only during its conversion, so a dry run converts the disks too.
            for disk in &plan.disks {
                convert(disk, &files).await?;
            }
        } else {
            let create = async |client: &Client| {
                self.create(client, &mut request, &plan.disks, &files).await
            };
            plan.vm = Some(node.ask(create).await?);
            plan.definition = request.definition;
        }
        self.output
            .show(&plan, plan_text, |plan| vec![plan.definition.name.clone()])
    }

    fn plan(&self, foreign: ForeignVm) -> anyhow::Result<(Plan, PutDefinition)> {
        let changed_buses = foreign.changed_buses();
        let ForeignVm {
            format,
            vcpus,
            memory_mib,
            firmware,
            hardware,
            cards,
            disks,
            mut not_kept,
            ..
        } = foreign;
        let name = match &self.name {
            Some(name) => name.clone(),
            None => name_for(foreign.name.as_deref(), &self.file)?,
        };
        let mut definition = blixard_core::VmDefinition::new(name.clone(), name.as_str().parse()?);
        definition.vcpus = vcpus.unwrap_or(definition.vcpus);
        definition.memory = memory_mib.map_or(definition.memory, Mebibytes);
        definition.firmware = firmware;
        definition.hardware = hardware;
        // cloud-init would take the VM for a new instance, and replace its host keys, name and network settings.
        definition.first_boot.enabled = false;
        definition.first_boot.login = false;
        definition.card_mut().model = cards.first().map(|card| card.model).unwrap_or_default();

        not_kept.extend(changed_buses);
        let mut planned = Vec::new();
        for (index, source) in disks.into_iter().enumerate() {
            let volume = (index > 0).then(|| volume_name(&name, index));
            definition.volumes.extend(volume.clone());
            planned.push(PlannedDisk {
                file: source.file.clone(),
                volume,
                source,
            });
        }

        let mut request = self.settings.vm(definition)?;
        request.start = self.start;
        let own_cards = &mut request.definition.network_cards;
        for (own, foreign) in own_cards.iter_mut().zip(&cards) {
            own.mac = own.mac.or(foreign.mac);
        }
        for (number, card) in (1..).zip(&cards).skip(own_cards.len()) {
            let mac = card.mac.map(|mac| format!(" ({mac})")).unwrap_or_default();
            not_kept.push(format!(
                "network card {number}{mac}: each --net LAN adds a card"
            ));
        }
        Ok((
            Plan {
                format,
                definition: request.definition.clone(),
                disks: planned,
                not_kept,
                vm: None,
            },
            request,
        ))
    }

    async fn create(
        &self,
        client: &Client,
        request: &mut PutDefinition,
        disks: &[PlannedDisk],
        files: &Arc<Mutex<ForeignFiles>>,
    ) -> anyhow::Result<VmView> {
        let client = &image::client_for(client, &request.definition.name);
        self.settings
            .override_policies(client, std::slice::from_mut(request))
            .await?;

        let importer = image::importer(client);
        let vm_disks = Vec::from_iter(disks.iter().map(|disk| VmDisk {
            volume: disk.volume.clone(),
            bytes: disk.source.bytes,
        }));
        let imported = importer.import_vm(
            request,
            &vm_disks,
            async |index| convert(&disks[index], files).await,
            async |request| create::send(client, request).await,
        );
        let imported = imported.await?;
        create::print_warnings(request, &imported.warnings);

        let vm = imported.vm.clone();
        let Some(limit) = self.waiting.limit() else {
            return Ok(vm);
        };
        let wait = Wait {
            name: vm.name.clone(),
            id: vm.id,
            goal: Goal::Settled(vm.desired),
            limit,
        };
        let vm = wait.run(client).await?.unwrap_or(vm);
        if let Some(volume) = importer.await_volumes(&imported, limit.time).await? {
            let message = format!("the VM is created, but volume {volume} is not yet filled");
            let next_step = format!("it continues: see `blixard volume show {volume}`");
            bail!(Failure::new(limit.exit, message).next_step(next_step));
        }
        Ok(vm)
    }
}

fn refusal(error: InspectError) -> anyhow::Error {
    match error {
        InspectError::Refused { .. } => Failure::new(Exit::Conflict, error.to_string()).into(),
        InspectError::Read { .. } => error.into(),
    }
}

/// Derives a valid VM name from `given`, the name in the other hypervisor, or else from the name of the file.
fn name_for(given: Option<&str>, file: &Path) -> anyhow::Result<VmName> {
    let stem = file.file_stem().unwrap_or_default().to_string_lossy();
    let text = given.unwrap_or(&stem).to_lowercase();
    let words: Vec<&str> = text
        .split(|c: char| !c.is_alphanumeric())
        .filter(|word| !word.is_empty())
        .collect();
    let unusable = |_| {
        Failure::usage(format!("{text:?} gives no name for the VM"))
            .next_step("give one with --name")
    };
    Ok(words.join("-").parse().map_err(unusable)?)
}

/// Returns the name of the volume for a VM's further disk. It has as much of the VM's name as fits.
fn volume_name(vm: &VmName, index: usize) -> VolumeName {
    let project = vm.project_name();
    let vm = vm.base();
    let name = |length| {
        format!(
            "{}-disk{index}",
            vm.as_str()[..length].trim_end_matches('-')
        )
        .parse::<VolumeName>()
        .ok()
    };
    (1..=vm.as_str().len())
        .rev()
        .find_map(name)
        .expect("one letter and a number are a name")
        .in_project(&project)
}

/// Returns the content of a disk in a format that nodes take, or `None` for an empty disk.
async fn convert(
    disk: &PlannedDisk,
    files: &Arc<Mutex<ForeignFiles>>,
) -> anyhow::Result<Option<Upload>> {
    let Some(label) = disk.file.as_deref().map(output::clean) else {
        return Ok(None);
    };
    let files = Arc::clone(files);
    let source = disk.source.clone();
    let line = StatusLine::start();
    let work = move || {
        let report =
            |step: &str, bytes| line.set(&format!("{label}: {step}: {}", output::bytes(bytes)));
        let mut files = files.lock();
        let file = files.disk(&source, &files::scratch_folder(), &report)?;
        Ok((label, file))
    };
    let (label, file) = tokio::task::spawn_blocking(work).await?.map_err(refusal)?;
    Ok(Some(Upload::of_file(label, file)?))
}

fn plan_text(
    Plan {
        format,
        definition,
        disks,
        not_kept,
        vm,
    }: &Plan,
) -> String {
    let mut table = Table::of_pairs();
    table.row([&"name", &definition.name]);
    table.row([&"from", format]);
    table.row([&"vcpus", &definition.vcpus]);
    table.row([&"memory", &output::mebibytes(definition.memory.0)]);
    for PlannedDisk {
        file,
        volume,
        source,
    } in disks
    {
        let content = file
            .clone()
            .unwrap_or_else(|| format!("empty, {}", output::bytes(source.bytes.unwrap_or(0))));
        table.row([
            &volume
                .as_ref()
                .map_or_else(|| "disk".to_owned(), |name| format!("volume {name}")),
            &content,
        ]);
    }

    // The node puts a card without a network into the private one. A comparison would read it as `user`.
    let mut defaults = VmDefinition::new(definition.name.clone(), definition.image.clone());
    let mut shown = definition.clone();
    for definition in [&mut defaults, &mut shown] {
        let network = &mut definition.card_mut().network;
        network.get_or_insert(blixard_core::Network::Private);
    }
    for chosen in defaults.differences(&shown) {
        if !["vcpus", "memory", "volumes", "first_boot.login"].contains(&chosen.property.as_str()) {
            table.row([
                &super::text::file_key(&chosen.property),
                &super::text::value_with_names(&chosen.property, &chosen.to),
            ]);
        }
    }

    let lost = String::from_iter(
        not_kept
            .iter()
            .map(|what| format!("not kept: {}\n", output::clean(what))),
    );
    let end = vm.as_ref().map_or_else(
        || "this was a dry run: nothing was created\n".to_owned(),
        text::outcome,
    );
    format!("{}{lost}{end}", table.render())
}
