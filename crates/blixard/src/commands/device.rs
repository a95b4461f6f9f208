//! `blixard device`: the USB and PCI devices of hosts that VMs may get.

use blixard_api::{Client, DeviceView, FoundDeviceView, PutDevice};
use blixard_core::{DeviceIds, DeviceName, NodeId, PciAddress, UsbPort};
use clap::{ArgGroup, Args, Subcommand};

use crate::support::connect::NodeAddress;
use crate::support::output::{self, Output, Table};
use crate::support::{hosts, listing};

/// Commands of `blixard device`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Name a device of a host, so that it can be passed through to a VM. If the name exists, it then refers to the new
    /// device.
    #[command(after_help = "Examples:
  blixard device add zigbee --host attic --usb 10c4:ea60
  blixard device add disks --host rack --pci 03:00.0
  blixard vm set home --device zigbee")]
    Add(NewDevice),
    /// List the named devices, or all that one host has.
    #[command(after_help = "Examples:
  blixard device list
  blixard device list --host attic")]
    List {
        /// List all USB and PCI devices that this host has now. That needs the role admin.
        #[arg(long, value_name = "HOST", value_parser = hosts::parse)]
        host: Option<NodeId>,
        #[command(flatten)]
        output: Output,
    },
    /// Show the devices of one name on all hosts.
    #[command(after_help = "Examples:
  blixard device show zigbee")]
    Show {
        /// The name of the device.
        #[arg(value_name = "DEVICE")]
        name: DeviceName,
        #[command(flatten)]
        output: Output,
    },
    /// Remove the names of devices that no VM has.
    #[command(
        visible_alias = "delete",
        after_help = "Examples:
  blixard device remove zigbee --host attic"
    )]
    Remove {
        /// The names of the devices.
        #[arg(value_name = "DEVICE", required = true)]
        names: Vec<DeviceName>,
        /// The host that has the devices.
        #[arg(long, value_name = "HOST", value_parser = hosts::parse)]
        host: NodeId,
        #[command(flatten)]
        output: Output,
    },
}

/// Arguments of `blixard device add`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("selection").required(true).multiple(true)))]
pub(super) struct NewDevice {
    /// The name for the device.
    #[arg(value_name = "DEVICE")]
    name: DeviceName,
    /// The host that has the device.
    #[arg(long, value_name = "HOST", value_parser = hosts::parse)]
    host: NodeId,
    /// Select the USB device with this vendor id and product id.
    #[arg(long, value_name = "VENDOR:PRODUCT", group = "selection")]
    usb: Option<DeviceIds>,
    /// Select the USB device with this serial number.
    #[arg(long, value_name = "TEXT", group = "selection")]
    serial: Option<String>,
    /// Select the USB device at this port, such as 1-4.2.
    #[arg(long, value_name = "PORT", group = "selection")]
    port: Option<UsbPort>,
    /// Select the PCI device at this address, with its whole IOMMU group.
    #[arg(long, value_name = "ADDRESS", group = "selection", conflicts_with_all = ["usb", "serial", "port"])]
    pci: Option<PciAddress>,
    #[command(flatten)]
    output: Output,
}

const DEVICES: listing::Kind<DeviceView> = listing::Kind {
    noun: "device",
    list_command: "device list",
    name: |view| view.definition.name.to_string(),
    table,
};

pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    node.ask(async |client| match verb {
        Verb::Add(device) => add(client, device).await,
        Verb::List { host: None, output } => DEVICES.list(&client.devices().await?, output),
        Verb::List {
            host: Some(host),
            output,
        } => output.show(
            &client.host_devices(host).await?.devices,
            |found| found_table(found),
            |found| found.iter().map(address_of).collect(),
        ),
        Verb::Show { name, output } => {
            let mut devices = client.devices().await?;
            devices.retain(|device| device.definition.name == name);
            if devices.is_empty() {
                return Err(DEVICES.missing(name.as_str()).into());
            }
            DEVICES.list(&devices, output)
        }
        Verb::Remove {
            names,
            host,
            output,
        } => {
            let remove = async |name: DeviceName| {
                client.delete_device(host, &name).await?;
                let text = format!("device {name} is removed from {}\n", hosts::mention(host));
                output.show(&name, |_| text, |_| vec![&name])
            };
            listing::for_each(names, remove).await
        }
    })
    .await
}

async fn add(client: &Client, device: NewDevice) -> anyhow::Result<()> {
    let name = &device.name;
    let mut request = PutDevice::default();
    request.usb = device.usb;
    request.serial = device.serial;
    request.port = device.port;
    request.pci = device.pci;
    let view = client.put_device(device.host, name, &request).await?;

    if let Some(problem) = &view.problem {
        output::note(&format!(
            "warning: no guest can get it yet: {}",
            output::sentence(problem)
        ));
    }

    let selection = output::clean(&selection_of(&view));
    let text = format!(
        "device {name} is {selection} of {}. Give it to a VM: `--device {name}`\n",
        hosts::mention(device.host)
    );
    device.output.show(&view, |_| text, |_| vec![name])
}

/// Describes what a guest gets: the device, and the other PCI devices of its IOMMU group.
fn selection_of(view: &DeviceView) -> String {
    let definition = &view.definition;
    let mut others = view.group.clone();
    others.retain(|address| Some(address) != definition.pci.as_ref());
    if others.is_empty() {
        return definition.to_string();
    }
    format!("{definition} with {}", output::list(others))
}

fn table(views: &[DeviceView]) -> Table {
    let mut table = Table::new(&["NAME", "HOST", "DEVICE", "VM", "STATE"]);
    for view in views {
        table.row([
            &view.definition.name,
            &hosts::name(view.definition.node),
            &selection_of(view),
            &output::list(&view.vm),
            &output::sentence(view.problem.as_deref().unwrap_or("ok")),
        ]);
    }
    table
}

fn address_of(found: &FoundDeviceView) -> String {
    match &found.pci {
        Some(address) => address.to_string(),
        None => output::list(&found.port),
    }
}

/// Lists the devices of a host. The reasons why devices are unusable follow the table as footnotes, because most
/// devices have the same reason.
fn found_table(devices: &[FoundDeviceView]) -> String {
    let mut table = Table::new(&[
        "BUS",
        "ADDRESS",
        "IDS",
        "SERIAL",
        "NAME",
        "USABLE",
        "DESCRIPTION",
    ]);
    let mut obstacles = Vec::new();
    for found in devices {
        let mut usable = "yes".to_owned();
        if let Some(obstacle) = &found.obstacle {
            if !obstacles.contains(&obstacle) {
                obstacles.push(obstacle);
            }
            let before = obstacles
                .iter()
                .take_while(|known| **known != obstacle)
                .count();
            usable = format!("no ({})", before + 1);
        }
        table.row([
            &if found.port.is_some() { "usb" } else { "pci" },
            &address_of(found),
            &found.ids,
            &output::list(&found.serial),
            &output::list(&found.name),
            &usable,
            &found.description,
        ]);
    }
    let mut text = table.render();
    for (number, obstacle) in (1..).zip(obstacles) {
        text += &format!("({number}) {}\n", output::sentence(obstacle));
    }
    text
}
