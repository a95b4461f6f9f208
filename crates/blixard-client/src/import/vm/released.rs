//! Creates an imported VM in a cluster below feature level 5, by one request for each volume and one for the VM.
//!
//! Such a cluster knows nothing of the import, so only this client can delete the volumes after a failure. The images
//! stay then, and the next attempt finds them.

use blixard_api::{Client, PutDefinition, PutVolume, VmView};
use blixard_core::{ImageName, VolumeDefinition};

use super::ImportedVm;

pub(super) async fn create(
    client: &Client,
    request: &PutDefinition,
    volumes: Vec<VolumeDefinition>,
    create_alone: impl AsyncFnOnce(&PutDefinition) -> anyhow::Result<VmView>,
) -> anyhow::Result<ImportedVm> {
    let mut added = Vec::new();
    let created = async {
        for volume in &volumes {
            client
                .put_volume(&volume.name, &request_for(volume))
                .await?;
            added.push(volume.name.clone());
        }
        create_alone(request).await
    };

    match created.await {
        Ok(vm) => Ok(ImportedVm {
            vm,
            warnings: Vec::new(),
            volumes: added,
            leftover_images: own_images(&volumes),
        }),
        Err(error) => {
            for name in &added {
                // The first error says more.
                let _ = client.delete_volume(name).await;
            }
            Err(error)
        }
    }
}

fn request_for(volume: &VolumeDefinition) -> PutVolume {
    let mut request = PutVolume::default();
    request.size = Some(volume.size);
    request.image.clone_from(&volume.image);
    request.only_new = true;
    // A node that knows no pools refuses the field.
    if !volume.pool.is_default() {
        request.pool = Some(volume.pool.clone());
    }
    request
}

/// Returns the images that were added for volumes. Each has the name of its volume.
fn own_images(volumes: &[VolumeDefinition]) -> Vec<ImageName> {
    let mut images = Vec::new();
    for volume in volumes {
        if let Some(image) = &volume.image
            && image.as_str() == volume.name.as_str()
        {
            images.push(image.clone());
        }
    }
    images
}
