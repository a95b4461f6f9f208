//! Creates a VM with the requests of releases 0.1.0 and 0.2.0, in a cluster that is not upgraded yet.

use anyhow::Context;
use blixard_api::{Client, CreateVm, PutDefinition, VmView};
use blixard_core::{Seed, VmChange, VmDefinition};

/// Requests that create a VM: the `CreateVm` of release 0.1.0, then a `VmChange` with the properties that 0.2.0 added.
pub(super) struct Requests(CreateVm, VmChange);

impl Requests {
    /// Returns `None` if the definition has a property that those releases lack.
    pub(super) fn of(request: &PutDefinition) -> Option<Self> {
        let definition = request.definition.clone();
        let create = CreateVm {
            publish: definition.ports().copied().collect(),
            name: definition.name,
            image: definition.image,
            vcpus: definition.vcpus,
            memory_mib: definition.memory.0,
            disk_mib: definition.disks.first().map(|disk| disk.size.0),
            seed: Seed {
                user_data: definition.first_boot.user_data,
                ssh_keys: definition.first_boot.ssh_keys,
            },
            require: definition.placement.require,
            anti_affinity: definition.placement.anti_affinity,
            strategy: definition.placement.strategy,
            node: definition.placement.node,
            restart: definition.restart,
            config_files: definition.first_boot.files,
            lazy: definition.lazy,
            start: request.start,
        };

        let mut change = VmChange::default();
        change.labels = definition
            .labels
            .into_iter()
            .map(|(key, value)| (key, Some(value)))
            .collect();
        change.firmware = definition.firmware;
        // The change has only the properties that differ from their defaults.
        if !definition.description.is_empty() {
            change.description = Some(definition.description);
        }
        if definition.cdrom {
            change.cdrom = Some(true);
        }
        if definition.screen {
            change.screen = Some(true);
        }
        if !definition.first_boot.login {
            change.login = Some(false);
        }

        // The requests suffice only if they lead to the same definition.
        let mut described = VmDefinition::from(create.clone());
        change.edit(&mut described).ok()?;
        if described != request.definition {
            return None;
        }
        Some(Self(create, change))
    }

    /// Creates the VM. Deletes it again if the cluster refuses the second request.
    pub(super) async fn send(&self, client: &Client) -> anyhow::Result<VmView> {
        let Self(create, change) = self;
        if *change == VmChange::default() {
            return Ok(client.create_vm(create).await?);
        }

        let name = &create.name;
        client
            .create_vm(&CreateVm {
                start: false,
                ..create.clone()
            })
            .await?;
        match client.change_vm(name, change).await {
            Ok(_) if create.start => Ok(client.start_vm(name).await?),
            Ok(view) => Ok(view),
            Err(error) => {
                client
                    .delete_vm(name)
                    .await
                    .with_context(|| format!("delete the incomplete VM {name} ({error})"))?;
                Err(error.into())
            }
        }
    }
}
