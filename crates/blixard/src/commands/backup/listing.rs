//! Lists the backups on the targets of a cluster, and describes them.

use std::collections::BTreeMap;

use anyhow::bail;
use blixard_api::{BackupFilter, Client, ClientError};
use blixard_core::{Backup, Point, TargetName};
use serde::Serialize;

use crate::failure::{Exit, Failure};
use crate::support::output::{self, Table};
use crate::support::progress::NodeBar;

/// A backup, and the target of the cluster that has it.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Listed {
    pub(super) target: Option<TargetName>,
    #[serde(flatten)]
    pub(super) backup: Backup,
}

/// Result of a search on one target or on several.
#[derive(Default)]
pub(super) struct Listing {
    /// The backups, the oldest first.
    pub(super) found: Vec<Listed>,
    /// Targets that could not be read. The user has been warned of each.
    pub(super) unread: Vec<TargetName>,
    /// Short id of the cluster that has searched.
    pub(super) cluster: Option<String>,
}

impl Listing {
    /// Returns the backups that this host has found without a cluster.
    pub(super) fn of_location(backups: Vec<Backup>) -> Self {
        let mut listing = Self::default();
        listing.add(None, backups);
        listing
    }

    fn add(&mut self, target: Option<&TargetName>, backups: Vec<Backup>) {
        self.found.extend(backups.into_iter().map(|backup| Listed {
            target: target.cloned(),
            backup,
        }));
        self.found
            .sort_by_key(|listed| listed.backup.point.as_ref().map(|point| point.created_at));

        // A clock may have been wrong, so stamps order the backups of each VM among the places that they have.
        let mut series: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for (place, Listed { backup, .. }) in self.found.iter().enumerate() {
            let key = (backup.vm_id, backup.cluster.clone());
            series.entry(key).or_default().push(place);
        }
        for places in series.into_values() {
            let mut sorted = Vec::from_iter(places.iter().map(|place| self.found[*place].clone()));
            sorted.sort_by_key(|listed| listed.backup.point.as_ref().map(Point::order));
            for (place, listed) in places.into_iter().zip(sorted) {
                self.found[place] = listed;
            }
        }
    }

    /// Lists backups on one target or on all. Fails only if no target can be read.
    pub(super) async fn of_cluster(
        client: &Client,
        target: Option<TargetName>,
        filter: &BackupFilter,
        verifies: bool,
    ) -> anyhow::Result<Self> {
        let targets = match target {
            Some(target) => vec![target],
            None => Vec::from_iter(
                client
                    .targets()
                    .await?
                    .into_iter()
                    .map(|target| target.name),
            ),
        };
        if targets.is_empty() {
            let failure = Failure::new(Exit::NotFound, "the cluster has no target for backups");
            bail!(failure.next_step("add one with `blixard backup target add`"));
        }

        let mut listing = Self::default();
        for target in &targets {
            let backups = if verifies {
                let bar = NodeBar::start(target.as_str());
                client
                    .verify_backups(target, filter, &|progress| bar.show(progress))
                    .await
            } else {
                client.backups(target, filter).await
            };
            match backups {
                Ok(backups) => listing.add(Some(target), backups),
                Err(ClientError::Fault(fault)) if listing.unread.len() + 1 < targets.len() => {
                    output::note(&format!(
                        "warning: {}",
                        output::for_people(&fault.message_text())
                    ));
                    listing.unread.push(target.clone());
                }
                Err(error) => return Err(error.into()),
            }
        }
        let cluster = client.cluster_without_digest(true).await?;
        listing.cluster = Some(cluster.cluster_id.short());
        Ok(listing)
    }

    /// Fails if a target could not be read. `consequence` says why that matters.
    pub(super) fn require_all_targets(&self, consequence: &str) -> anyhow::Result<()> {
        let Some(target) = self.unread.first() else {
            return Ok(());
        };
        let text = format!("target {target} cannot be read, {consequence}");
        bail!(
            Failure::new(Exit::Conflict, text)
                .next_step("repair it, or name another with --target")
        )
    }
}

/// Describes a backup by its id, its VM, its age and its cluster.
pub(super) fn described(backup: &Backup, own_cluster: Option<&str>) -> String {
    let (Some(vm), Some(point)) = (&backup.vm, &backup.point) else {
        return format!("backup {}", backup.id);
    };
    let origin = match backup.cluster.as_deref() {
        None => String::new(),
        cluster if cluster == own_cluster => ", from this cluster".to_owned(),
        Some(cluster) => format!(", from cluster {}", output::clean(cluster)),
    };
    let age = output::age(point.created_at);
    format!("backup {} of VM {vm} ({age} old{origin})", backup.id)
}

pub(super) fn table(found: &[Listed], is_verified: bool, own_cluster: Option<&str>) -> Table {
    let mut table = Table::new(&[
        "ID", "VM", "CLUSTER", "TARGET", "TIME", "KIND", "GUEST", "DATA", "ADDED", "STATE",
    ]);
    table.may_drop(&["GUEST", "ADDED", "KIND", "DATA"]);
    for Listed { target, backup } in found {
        let point = backup.point.as_ref();
        let time = point.map(|point| {
            humantime::format_rfc3339_seconds(blixard_runtime::clock::system_time(point.created_at))
        });
        let kind = match point {
            Some(_) if backup.is_scheduled => Some("scheduled"),
            Some(_) => Some("manual"),
            None => None,
        };
        let state = match backup.damage.as_deref() {
            Some(damage) => damage,
            None if is_verified => "verified",
            None => "complete",
        };
        let cluster = match backup.cluster.as_deref() {
            Some(cluster) if Some(cluster) == own_cluster => Some("this"),
            other => other,
        };
        table.row([
            &backup.id,
            &output::list(&backup.vm),
            &output::list(cluster),
            &output::list(target),
            &output::list(time),
            &output::list(kind),
            &output::list(point.map(|point| point.consistency)),
            &output::list(point.map(|point| output::bytes(point.data_bytes))),
            &output::list(point.map(|point| output::bytes(point.added_bytes))),
            &state,
        ]);
    }
    table
}
