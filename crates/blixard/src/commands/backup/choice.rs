//! Chooses the backup that a user means by an id or by the name of a VM.
//!
//! A name may fit the backups of several VMs, and a VM may have backups from several clusters. A series is the backups
//! that one cluster has made of one VM. A restore replaces a disk, so this module never guesses between series.

use anyhow::bail;
use blixard_core::{Backup, UnixMs, VmId, VmName};

use super::Wanted;
use super::listing::{Listed, described};
use crate::failure::{Exit, Failure};

/// Maximum number of series that an error lists.
const LISTED_MAX: usize = 10;

/// Facts about the cluster in which a backup is restored. The default value stands for no cluster.
#[derive(Debug, Default)]
pub(super) struct Surroundings {
    /// Short id of the cluster.
    pub(super) cluster: Option<String>,
    /// The VMs of the cluster.
    pub(super) vms: Vec<(VmId, VmName)>,
    /// True if the restore leaves all existing VMs as they are.
    pub(super) creates_vm: bool,
    /// Backups made after this time are ignored when a backup is chosen by the name of its VM.
    pub(super) latest_time: Option<UnixMs>,
}

impl Surroundings {
    pub(super) fn name_of(&self, vm: VmId) -> Option<&VmName> {
        let (_, name) = self.vms.iter().find(|(id, _)| *id == vm)?;
        Some(name)
    }

    /// Returns the backup that an argument means. `found` has the backups that fit the argument, the oldest first.
    pub(super) fn choose(&self, wanted: &Wanted, mut found: Vec<Listed>) -> anyhow::Result<Listed> {
        if let Wanted::Vm(name) = wanted {
            self.keep_one_series(name, &mut found)?;
            // The time of a damaged backup is unknown, so an older backup must not be taken for the newest.
            if let Some(damaged) = found.iter().find(|listed| listed.backup.damage.is_some()) {
                let id = damaged.backup.id;
                let text = format!("backup {id} is damaged, and may be the newest");
                let next_step = "choose a backup from `blixard backup list` by its id";
                bail!(Failure::new(Exit::Damaged, text).next_step(next_step));
            }
            if let Some(latest) = self.latest_time
                && !found.is_empty()
            {
                found.retain(|listed| match &listed.backup.point {
                    Some(point) => point.created_at <= latest,
                    None => false,
                });
                if found.is_empty() {
                    let text = format!("all backups of VM {name} are newer than that");
                    let next_step = format!("see `blixard backup list {name}`");
                    bail!(Failure::new(Exit::NotFound, text).next_step(next_step));
                }
            }
        }
        Ok(found.pop().ok_or_else(|| wanted.not_found())?)
    }

    /// Keeps the backups that one cluster has made of one VM.
    fn keep_one_series(&self, name: &VmName, found: &mut Vec<Listed>) -> anyhow::Result<()> {
        // The node has listed only the backups of the project that the user means. Qualify the name with that project,
        // so that it can be compared with the names of existing VMs.
        let name = &match found.iter().find_map(|listed| listed.backup.vm.as_ref()) {
            Some(listed_name) => name.in_project(&listed_name.project_name()),
            None => name.clone(),
        };
        let present = self
            .vms
            .iter()
            .find(|(_, present_name)| present_name == name)
            .map(|(id, _)| *id);
        prefer(found, |backup| Some(backup.vm_id) == present);
        prefer(found, |backup| backup.cluster == self.cluster);

        let series = newest_of_each_series(found);
        let [only] = series[..] else {
            if series.is_empty() {
                return Ok(());
            }
            return Err(self.ambiguity(&format!("several VMs or clusters fit {name}"), &series));
        };
        if self.creates_vm || Some(only.vm_id) == present {
            return Ok(());
        }
        if present.is_some() {
            let problem = format!("VM {name} has no backup, but another VM with that name has");
            return Err(self.ambiguity(&problem, &series));
        }
        if let Some(new_name) = self.name_of(only.vm_id) {
            let text = format!("the VM that had the name {name} is now {new_name}");
            let next_step = format!("restore {new_name}, or add --name for a copy beside it");
            bail!(Failure::new(Exit::Conflict, text).next_step(next_step));
        }
        Ok(())
    }

    fn ambiguity(&self, problem: &str, series: &[&Backup]) -> anyhow::Error {
        let listed: Vec<String> = series
            .iter()
            .take(LISTED_MAX)
            .map(|backup| described(backup, self.cluster.as_deref()))
            .collect();
        let text = format!("{problem}: {}", listed.join("; "));
        let next_step = "name one by its id; `blixard backup list` shows all";
        Failure::new(Exit::Conflict, text)
            .next_step(next_step)
            .into()
    }
}

/// Keeps only the preferred backups, unless no backup is preferred.
fn prefer(found: &mut Vec<Listed>, is_preferred: impl Fn(&Backup) -> bool) {
    if found.iter().any(|listed| is_preferred(&listed.backup)) {
        found.retain(|listed| is_preferred(&listed.backup));
    }
}

fn newest_of_each_series(found: &[Listed]) -> Vec<&Backup> {
    let mut newest: Vec<&Backup> = Vec::new();
    for Listed { backup, .. } in found.iter().rev() {
        let is_known_series = newest
            .iter()
            .any(|newer| newer.vm_id == backup.vm_id && newer.cluster == backup.cluster);
        if !is_known_series {
            newest.push(backup);
        }
    }
    newest
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use blixard_core::{Consistency, Point, PointId};

    use super::*;

    /// Chooses for the name `db` in cluster `own`. Each backup has a VM's number and a cluster, and its position as id.
    fn choice(vms: &[(u8, &str)], creates_vm: bool, backups: &[(u8, &str)]) -> Result<u8, String> {
        let vm = |(id, name): &(u8, &str)| (VmId([*id; 16]), name.parse().unwrap());
        let surroundings = Surroundings {
            cluster: Some("own".to_owned()),
            vms: vms.iter().map(vm).collect(),
            creates_vm,
            latest_time: None,
        };
        let listed = |(position, (vm, cluster)): (u8, &(u8, &str))| {
            let id = PointId([position; 8]);
            let mut backup = Backup::new(id, VmId([*vm; 16]));
            backup.vm = "db".parse().ok();
            backup.point = Some(Point::new(id, UnixMs(position.into()), Consistency::Crash));
            backup.cluster = Some((*cluster).to_owned());
            Listed {
                target: None,
                backup,
            }
        };
        let found = (0..).zip(backups).map(listed).collect();
        let chosen = surroundings.choose(&"db".parse().unwrap(), found);
        chosen
            .map(|chosen| chosen.backup.id.0[0])
            .map_err(|error| error.to_string())
    }

    #[test]
    fn a_cluster_takes_its_own_backups_and_does_not_guess_between_others() {
        let backups = [(1, "own"), (1, "own"), (1, "trial")];
        assert_eq!(choice(&[(1, "db")], false, &backups), Ok(1));
        assert_eq!(choice(&[], false, &backups), Ok(1));
        assert_eq!(choice(&[], false, &[(1, "lost"), (1, "lost")]), Ok(1));

        let refusal = choice(&[], false, &[(1, "lost"), (1, "trial")]).unwrap_err();
        assert!(
            refusal.contains("cluster lost") && refusal.contains("cluster trial"),
            "{refusal}"
        );
    }

    #[test]
    fn a_name_means_the_vm_that_has_it_now() {
        let vms = [(1, "db-old"), (2, "db")];
        assert_eq!(choice(&vms, false, &[(2, "own"), (1, "own")]), Ok(0));
        assert!(
            choice(&vms, false, &[(1, "own")])
                .unwrap_err()
                .contains("VM db has no backup")
        );
        assert!(
            choice(&vms[..1], false, &[(1, "own")])
                .unwrap_err()
                .contains("is now db-old")
        );
        assert_eq!(choice(&vms, true, &[(1, "own")]), Ok(0));
        assert!(
            choice(&[], false, &[(1, "own"), (2, "own")])
                .unwrap_err()
                .contains("several")
        );
    }
}
