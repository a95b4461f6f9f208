//! Gives the root disk of a new container the node's default size. A definition without `disks` would get only the
//! size of its image, which leaves the workload almost no space.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use blixard_api::{ClientError, DefaultsQuery};
use blixard_core::{DiskDefinition, VmDefinition};

use crate::cluster::ClusterClient;

/// Sets the disks of the containers among these new VMs, unless they have some or their images are missing.
pub(super) async fn complete(
    cluster: &ClusterClient,
    vms: impl Iterator<Item = &mut VmDefinition>,
) -> Result<(), ClientError> {
    let mut known = BTreeMap::new();
    for vm in vms.filter(|vm| vm.disks.is_empty()) {
        let disks = match known.entry((vm.name.project_name(), vm.image.clone())) {
            Entry::Occupied(occupied) => occupied.into_mut(),
            Entry::Vacant(vacant) => vacant.insert(default_disks(cluster, vm).await?),
        };
        vm.disks.clone_from(disks);
    }
    Ok(())
}

async fn default_disks(
    cluster: &ClusterClient,
    vm: &VmDefinition,
) -> Result<Vec<DiskDefinition>, ClientError> {
    let own_project = cluster.in_project(Some(&vm.name.project_name()));
    let image = own_project.patiently(async |client| client.image(&vm.image).await);
    // The dry run of the VM reports any problem with its image.
    if !image.await.is_ok_and(|image| image.manifest.is_container()) {
        return Ok(Vec::new());
    }
    let query = DefaultsQuery::new(vm.image.clone());
    let defaults = own_project.patiently(async |client| client.defaults(&query).await);
    Ok(defaults.await?.disks)
}
