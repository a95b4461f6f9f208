//! Plans and writes the pools and devices of a file. They come before all that names them.

use anyhow::Context;
use blixard_api::Client;
use serde::Serialize;
use serde_saphyr::Spanned;

use super::super::host_entries::{DeviceEntry, HostEntry, PoolEntry};
use super::file::Source;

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
        client: &Client,
        source: &Source,
        entries: &[Spanned<Entry>],
    ) -> anyhow::Result<Vec<Self>> {
        let mut steps = Vec::new();
        for wanted in entries {
            let position = source.position(wanted.referenced);
            let mut step = Self {
                entry: wanted.value.clone(),
                is_new: true,
                position,
            };
            let (name, host) = wanted.value.key();
            let present = Entry::read(client, name, host)
                .await
                .with_context(|| step.context())?;
            step.is_new = present.is_none();
            if present.is_none_or(|it| !wanted.value.describes(&it)) {
                step.write(client, true).await?;
                steps.push(step);
            }
        }
        Ok(steps)
    }

    fn subject(&self) -> String {
        let (name, host) = self.entry.key();
        format!(
            "{} {name} of {}",
            Entry::NOUN,
            crate::support::output::clean(host)
        )
    }

    fn context(&self) -> String {
        format!("{}: {}", self.position, self.subject())
    }

    async fn write(&self, client: &Client, dry_run: bool) -> anyhow::Result<()> {
        self.entry
            .write(client, dry_run)
            .await
            .with_context(|| self.context())
    }
}

impl HostSteps {
    pub(super) async fn plan(client: &Client, source: &Source) -> anyhow::Result<Self> {
        Ok(Self {
            pools: HostStep::plan(client, source, &source.pools).await?,
            devices: HostStep::plan(client, source, &source.devices).await?,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pools.is_empty() && self.devices.is_empty()
    }

    /// Returns the names of the pools that a host is to get.
    pub(super) fn pool_names(&self) -> Vec<&str> {
        self.pools.iter().map(|it| it.entry.key().0).collect()
    }

    /// Returns the same for devices.
    pub(super) fn device_names(&self) -> Vec<&str> {
        self.devices.iter().map(|it| it.entry.key().0).collect()
    }

    /// Returns the subject of each step, and true if that is new.
    pub(super) fn subjects(&self) -> impl Iterator<Item = (String, bool)> {
        let pools = self.pools.iter().map(|it| (it.subject(), it.is_new));
        pools.chain(self.devices.iter().map(|it| (it.subject(), it.is_new)))
    }

    pub(super) async fn write(&self, client: &Client) -> anyhow::Result<()> {
        for step in &self.pools {
            step.write(client, false).await?;
        }
        for step in &self.devices {
            step.write(client, false).await?;
        }
        Ok(())
    }
}
