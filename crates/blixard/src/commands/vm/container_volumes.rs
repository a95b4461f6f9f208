//! The flag `--volume`, and the volumes that a new container gets without `volume create`.

use std::collections::BTreeSet;
use std::str::FromStr;

use blixard_api::{Client, ClientError, FaultKind, PutVolume};
use blixard_core::{Mebibytes, VmDefinition, VolumeName};

use super::container_flags::set_read_only;
use crate::failure::Failure;
use crate::support::output;

/// Size of a volume for which the user has named none. The volume is sparse, and can grow later.
const DEFAULT_SIZE: Mebibytes = Mebibytes(8 << 10);
/// Most characters that the name of a volume takes from its VM, and from its folder.
const NAME_PART_CHARS_MAX: usize = 8;

/// Value of `--volume`: a volume, and the folder at which a container mounts it.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct VolumeArgument {
    name: VolumeName,
    folder: Option<String>,
    is_read_only: bool,
}

impl FromStr for VolumeArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.splitn(3, ':');
        let name = parts.next().unwrap_or_default();
        let folder = parts.next();
        if folder.is_some() && (name.contains('/') || name.starts_with(['.', '~'])) {
            return Err(
                "a guest cannot use a folder of a host: use a volume, and fill it with `blixard vm cp`".to_owned(),
            );
        }

        let access = parts.next().unwrap_or("rw");
        if folder.is_some_and(|folder| !folder.starts_with('/')) || !matches!(access, "ro" | "rw") {
            return Err("expected VOLUME, VOLUME:/FOLDER or VOLUME:/FOLDER:ro".to_owned());
        }
        Ok(Self {
            name: name
                .parse::<VolumeName>()
                .map_err(|error| error.to_string())?,
            folder: folder.map(str::to_owned),
            is_read_only: access == "ro",
        })
    }
}

/// Gives a VM the volumes of its flags.
pub(super) fn edit(
    arguments: &[VolumeArgument],
    definition: &mut VmDefinition,
) -> Result<(), Failure> {
    let mut mounted = BTreeSet::new();
    for argument in arguments {
        let name = &argument.name;
        if !definition.volumes.contains(name) {
            definition.volumes.push(name.clone());
        }
        let Some(folder) = &argument.folder else {
            continue;
        };
        if !mounted.insert(name) {
            let failure = Failure::usage(format!("volume {name} cannot be mounted at two folders"));
            return Err(failure.next_step("use one volume for each folder"));
        }

        let settings = &mut definition.container;
        settings.mounts.retain(|_, taken| taken != folder);
        if let Some(earlier) = settings.mounts.insert(name.base(), folder.clone()) {
            output::note(&format!(
                "note: volume {name} is no longer mounted at {}",
                output::clean(&earlier)
            ));
            set_read_only(settings, &earlier, false);
        }
        set_read_only(settings, folder, argument.is_read_only);
    }
    Ok(())
}

/// Volumes that a command has created for a new container.
#[derive(Debug, Default)]
pub(super) struct NewVolumes(Vec<VolumeName>);

impl NewVolumes {
    /// Creates the volumes that a new container mounts and that do not exist, as Docker does. With `keeps_data`, each
    /// further folder that the image declares as `VOLUME` gets a new volume too.
    pub(super) async fn provide(
        &mut self,
        client: &Client,
        definition: &mut VmDefinition,
        keeps_data: bool,
    ) -> anyhow::Result<()> {
        let image = client.image(&definition.image).await?.manifest;
        if !image.is_container() {
            return Ok(());
        }

        for (name, folder) in &definition.container.mounts {
            self.create(client, definition, name, folder).await?;
        }
        while keeps_data
            && let Some(folder) = definition.container.unmounted_volumes(&image).first()
        {
            // A volume of an earlier VM with this name keeps its data to itself.
            let mut number = 1;
            let mut name = name_for(definition, folder, number)?;
            while !self.create(client, definition, &name, folder).await? {
                number += 1;
                name = name_for(definition, folder, number)?;
            }
            definition.volumes.push(name.clone());
            definition.container.mounts.insert(name, folder.clone());
        }
        Ok(())
    }

    /// Creates a volume for a folder of a VM. Returns false if a volume has that name already.
    async fn create(
        &mut self,
        client: &Client,
        vm: &VmDefinition,
        name: &VolumeName,
        folder: &str,
    ) -> anyhow::Result<bool> {
        let name = name.in_project(&vm.name.project_name());
        if client.volume(&name).await.is_ok() {
            return Ok(false);
        }

        let mut request = PutVolume::default();
        request.size = Some(DEFAULT_SIZE);
        request.pool = Some(vm.pool.clone());
        request.only_new = true;
        if let Err(error) = client.put_volume(&name, &request).await {
            // Another command may take the name at any time.
            let is_taken =
                matches!(&error, ClientError::Fault(fault) if fault.kind == FaultKind::Conflict);
            if is_taken && client.volume(&name).await.is_ok() {
                return Ok(false);
            }
            return Err(error.into());
        }

        output::note(&format!(
            "note: the new volume {name} of {DEFAULT_SIZE} keeps {}",
            output::clean(folder)
        ));
        self.0.push(name);
        Ok(true)
    }

    /// Deletes the new volumes that no VM has got, because the VM was refused.
    pub(super) async fn delete_unused(self, client: &Client) {
        for name in self.0 {
            let is_unused = client
                .volume(&name)
                .await
                .is_ok_and(|volume| volume.vm.is_none());
            if is_unused && let Err(error) = client.delete_volume(&name).await {
                output::note(&format!(
                    "warning: the empty volume {name} remains: {error}"
                ));
            }
        }
    }
}

/// Returns a name such as `db-data` for the folder `/var/lib/postgresql/data` of the VM `db`.
fn name_for(definition: &VmDefinition, folder: &str, number: u32) -> Result<VolumeName, Failure> {
    let last = folder.rsplit('/').next().unwrap_or_default();
    let mut words = Vec::new();
    for text in [definition.name.base().as_str(), last] {
        let letters = text.chars().filter(char::is_ascii_alphanumeric);
        let word = String::from_iter(letters.take(NAME_PART_CHARS_MAX));
        if !word.is_empty() {
            words.push(word.to_ascii_lowercase());
        }
    }

    let mut name = words.join("-");
    if number > 1 {
        name += &number.to_string();
    }
    name.parse().map_err(Failure::usage)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_no_folder_of_a_host_and_may_be_read_only() {
        assert!(
            "data:/srv:ro"
                .parse::<VolumeArgument>()
                .unwrap()
                .is_read_only
        );
        for (text, expected) in [
            ("./site:/srv", "folder of a host"),
            ("/etc:/etc", "folder of a host"),
            ("data:/srv:z", "VOLUME:/FOLDER:ro"),
            ("data:srv", "VOLUME:/FOLDER"),
        ] {
            let error = text.parse::<VolumeArgument>().unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_volume_has_one_folder() {
        let mut vm = VmDefinition::new("db".parse().unwrap(), "app".parse().unwrap());
        let arguments = ["data:/a", "data:/b"].map(|text| text.parse().unwrap());
        let error = edit(&arguments, &mut vm).unwrap_err().to_string();
        assert!(error.contains("two folders"), "{error}");
    }
}
