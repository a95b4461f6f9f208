//! `blixard vm cd`: changes the CD in a drive.

use std::path::Path;

use anyhow::bail;
use blixard_api::Client;
use blixard_core::{Applies, CdDrive, ImageName, VmName, VmPhase};
use clap::{Args, Subcommand};
use serde::Serialize;

use super::super::image::{self, Purpose};
use super::set;
use crate::failure::Failure;
use crate::support::output::{self, Output};

/// Commands of `blixard vm cd`.
#[derive(Debug, Subcommand)]
pub(in crate::commands) enum Verb {
    /// Put a CD into a drive. A VM without a drive gets one at its next start.
    #[command(after_help = "Examples:
  blixard vm cd insert desktop ./drivers.iso
  blixard vm cd insert desktop drivers --drive 2")]
    Insert {
        #[command(flatten)]
        drive: Drive,
        /// An image, or an ISO file, which is imported.
        #[arg(value_name = "NAME|FILE")]
        cd: String,
    },
    /// Take the CD out of a drive, even if the guest has locked it.
    #[command(after_help = "Examples:
  blixard vm cd eject desktop")]
    Eject(Drive),
}

#[derive(Debug, Args)]
pub(in crate::commands) struct Drive {
    /// The name of the VM.
    #[arg(value_name = "VM")]
    vm: VmName,
    /// The number of the drive.
    #[arg(long = "drive", value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    number: u8,
    #[command(flatten)]
    output: Output,
}

/// Content of a drive after a change.
#[derive(Debug, Serialize)]
struct Changed {
    vm: VmName,
    drive: u8,
    image: Option<ImageName>,
    /// Reason why the running guest does not have it.
    not_live: Option<String>,
}

pub(super) async fn run(client: &Client, verb: Verb) -> anyhow::Result<()> {
    let (drive, cd) = match verb {
        Verb::Insert { drive, cd } => (drive, Some(cd)),
        Verb::Eject(drive) => (drive, None),
    };
    let Drive {
        vm: name,
        number,
        output,
    } = drive;
    let vm = client.vm(&name).await?;
    let image = match cd {
        Some(cd) => Some(image_of(&image::client_for(client, &name), &cd).await?),
        None => None,
    };

    let differences = set::edit(client, &name, |definition| {
        let drives = &mut definition.hardware.cds;
        if drives.is_empty() && vm.options.boot_mode.cdrom {
            drives.push(CdDrive::new(Some(definition.image.clone())));
        }
        let index = usize::from(number) - 1;
        let count = drives.len();
        match drives.get_mut(index) {
            Some(drive) => drive.image.clone_from(&image),
            None if index == count && image.is_some() => drives.push(CdDrive::new(image.clone())),
            None => {
                let failure = Failure::usage(format!(
                    "VM {name} has no CD drive {number}: it has {count}"
                ));
                bail!(failure.next_step(format!("`blixard vm show {name}` lists its drives")));
            }
        }
        Ok(())
    })
    .await?;

    let not_live = if vm.phase != VmPhase::Running.word() {
        None
    } else if differences
        .iter()
        .any(|difference| difference.applies != Applies::Now)
    {
        Some(format!(
            "it gets the drive at its next start (`blixard vm restart {name}`)"
        ))
    } else {
        client
            .adjust_vm(&name)
            .await
            .err()
            .map(|error| error.to_string())
    };
    output.show(
        &Changed {
            vm: name,
            drive: number,
            image,
            not_live,
        },
        text,
        |changed| vec![changed.vm.clone()],
    )
}

/// Returns the image with this name, or imports the file.
async fn image_of(client: &Client, cd: &str) -> anyhow::Result<ImageName> {
    if !Path::new(cd).is_file() {
        let Ok(name) = cd.parse() else {
            bail!(Failure::usage(format!(
                "{} is neither a file nor an image",
                blixard_images::without_secrets(cd)
            )));
        };
        return Ok(name);
    }
    let name = image::name_after(cd)?;
    image::import_file(client, &name, Path::new(cd), Purpose::Data)
        .await
        .map(|()| name)
}

fn text(
    Changed {
        vm,
        drive,
        image,
        not_live,
    }: &Changed,
) -> String {
    let mut text = match image {
        Some(image) => format!("VM {vm}: CD drive {drive} has {image}\n"),
        None => format!("VM {vm}: CD drive {drive} is empty\n"),
    };
    if let Some(reason) = not_live {
        let reason = output::sentence(reason);
        text += &format!("not yet changed in the running guest: {reason}\n");
    }
    text
}
