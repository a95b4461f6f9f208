//! `blixard image outdated`: lists the VMs whose tag has other content in its registry now.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use anyhow::bail;
use blixard_api::Client;
use blixard_client::import::Pinned;
use blixard_client::internal::apply::recorded_reference;
use blixard_core::{ImageName, VmName};
use serde::Serialize;

use super::client_for;
use super::library::downloader;
use crate::failure::{Exit, Failure};
use crate::support::output::{self, Output, Table};

/// A VM whose tag has moved.
#[derive(Debug, Serialize)]
struct Outdated {
    vm: VmName,
    /// The image that the VM has.
    image: ImageName,
    reference: String,
    /// Reference with the digest of the present content.
    available: String,
}

pub(super) async fn run(client: &Client, output: Output) -> anyhow::Result<()> {
    let downloader = downloader();
    // Answers of registries, by reference and architecture. `None` after a failure.
    let mut answers = BTreeMap::new();
    let mut outdated = Vec::new();

    for view in client.definitions(&[]).await? {
        let vm = view.definition;
        let Some(reference) = recorded_reference(&vm).filter(|_| !view.deleting) else {
            continue;
        };
        let image = client_for(client, &vm.name).image(&vm.image).await?;
        let architecture = image.architecture.parse().unwrap_or_default();

        let answer = match answers.entry(format!("{reference} {architecture}")) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let found = Pinned::find(&downloader, &reference, architecture).await;
                if let Err(error) = &found {
                    output::note(&format!(
                        "warning: {reference}: {}",
                        output::clean(&format!("{error:#}"))
                    ));
                }
                unknown.insert(found.ok())
            }
        };
        if let Some(content) = answer
            && !content.is_content_of(&image)
        {
            outdated.push(Outdated {
                vm: vm.name,
                image: vm.image,
                reference: reference.to_string(),
                available: content.reference.to_string(),
            });
        }
    }

    outdated.sort_by(|one, other| one.vm.cmp(&other.vm));
    output.show(
        &outdated,
        |all| text(all),
        |all| all.iter().map(|entry| entry.vm.clone()).collect(),
    )?;

    // A script must not take an incomplete list for good news.
    let failed = answers.values().filter(|answer| answer.is_none()).count();
    if failed > 0 {
        bail!(Failure::new(
            Exit::Failure,
            format!(
                "{failed} of {} references could not be checked",
                answers.len()
            )
        ));
    }
    Ok(())
}

fn text(outdated: &[Outdated]) -> String {
    if outdated.is_empty() {
        return "no tag has moved\n".to_owned();
    }
    let mut table = Table::new(&["VM", "IMAGE", "REFERENCE"]);
    for entry in outdated {
        table.row([&entry.vm, &entry.image, &entry.reference]);
    }
    format!(
        "{}\n`blixard vm set VM --image REFERENCE` updates a VM.\n",
        table.render()
    )
}
