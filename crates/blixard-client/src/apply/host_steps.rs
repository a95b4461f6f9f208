//! Plans and writes the pools and devices of a file. They come before all that names them.

use std::collections::BTreeMap;

use anyhow::Context;
use blixard_core::NodeId;
use serde::Serialize;
use serde_saphyr::Spanned;

use super::check_count;
use super::file::ClusterFile;
use crate::cluster::ClusterClient;
use crate::error::Failure;
use crate::host_entries::{DeviceEntry, HostEntry, PoolEntry, node_of};
use crate::text::clean;

/// The pools and devices that have to be written.
#[derive(Debug, Serialize)]
pub(super) struct HostSteps {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pools: Vec<HostStep<PoolEntry>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    devices: Vec<HostStep<DeviceEntry>>,
}

#[derive(Debug, Serialize)]
struct HostStep<Entry> {
    #[serde(flatten)]
    entry: Entry,
    is_new: bool,
    #[serde(skip)]
    position: String,
}

impl<Entry: HostEntry> HostStep<Entry> {
    /// Returns the entries that differ from the cluster, after their nodes have checked them.
    async fn plan(
        cluster: &ClusterClient,
        file: &ClusterFile,
        entries: &[Spanned<Entry>],
    ) -> anyhow::Result<Vec<Self>> {
        let mut steps = Vec::new();
        let mut listed = BTreeMap::<NodeId, Vec<&Entry>>::new();
        let mut added = BTreeMap::<NodeId, usize>::new();
        for wanted in entries {
            let position = file.position(wanted.referenced);
            let mut step = Self {
                entry: wanted.value.clone(),
                is_new: true,
                position,
            };
            let (name, host) = wanted.value.key();
            let node = node_of(cluster, host)
                .await
                .with_context(|| step.context())?;
            let earlier = listed.entry(node).or_default();
            step.check_is_unique(earlier)?;
            earlier.push(&wanted.value);

            let present = Entry::read(cluster, name, host)
                .await
                .with_context(|| step.context())?;
            step.is_new = present.is_none();
            if present.is_none_or(|present| !wanted.value.describes(&present)) {
                step.write(cluster, true).await?;
                if step.is_new {
                    // A dry run sees only one entry, so the limit for all new entries together is checked here.
                    let count = added.entry(node).or_default();
                    *count += 1;
                    let total = Entry::count(cluster, node).await? + *count;
                    let what = format!("{}s of one host", Entry::NOUN);
                    check_count(total, Entry::PER_HOST_MAX, &what)
                        .with_context(|| step.context())?;
                }
                steps.push(step);
            }
        }
        Ok(steps)
    }

    /// Checks that no earlier entry of the same host has the name, the folder or the device of this one.
    fn check_is_unique(&self, earlier: &[&Entry]) -> Result<(), Failure> {
        let noun = Entry::NOUN;
        for other in earlier {
            let name = other.key().0;
            let problem = if name == self.entry.key().0 {
                format!("a second {noun} of this host has that name")
            } else if other.is_same_as(&self.entry) {
                format!("it is the same {noun} as {name}")
            } else {
                continue;
            };
            let failure = Failure::input(format!("{}: {problem}", self.context()));
            return Err(failure.next_step("remove one of them; nothing was changed"));
        }
        Ok(())
    }

    fn subject(&self) -> String {
        let (name, host) = self.entry.key();
        format!("{} {name} of {}", Entry::NOUN, clean(host))
    }

    fn context(&self) -> String {
        format!("{}: {}", self.position, self.subject())
    }

    async fn write(&self, cluster: &ClusterClient, dry_run: bool) -> anyhow::Result<()> {
        self.entry
            .write(cluster, dry_run)
            .await
            .with_context(|| self.context())
    }
}

impl HostSteps {
    pub(super) async fn plan(cluster: &ClusterClient, file: &ClusterFile) -> anyhow::Result<Self> {
        Ok(Self {
            pools: HostStep::plan(cluster, file, &file.pools).await?,
            devices: HostStep::plan(cluster, file, &file.devices).await?,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pools.is_empty() && self.devices.is_empty()
    }

    /// Returns the names of the pools that a host is to get.
    pub(super) fn pool_names(&self) -> Vec<&str> {
        self.pools.iter().map(|step| step.entry.key().0).collect()
    }

    /// Returns the names of the devices that a host is to get.
    pub(super) fn device_names(&self) -> Vec<&str> {
        self.devices.iter().map(|step| step.entry.key().0).collect()
    }

    /// Returns for each step the description of its pool or device, and true if the step creates it.
    pub(super) fn subjects(&self) -> impl Iterator<Item = (String, bool)> {
        let pools = self.pools.iter().map(|step| (step.subject(), step.is_new));
        pools.chain(
            self.devices
                .iter()
                .map(|step| (step.subject(), step.is_new)),
        )
    }

    pub(super) async fn write(&self, cluster: &ClusterClient) -> anyhow::Result<()> {
        for step in &self.pools {
            step.write(cluster, false).await?;
        }
        for step in &self.devices {
            step.write(cluster, false).await?;
        }
        Ok(())
    }
}
