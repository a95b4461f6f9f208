//! Pools and devices as `apply` and the provider describe them: with the name of their host.

use blixard_api::{Client, PutDevice, PutPool};
use blixard_core::limits::{DEVICES_PER_NODE_MAX, POOLS_PER_NODE_MAX};
use blixard_core::{DeviceIds, DeviceName, NodeId, PciAddress, PoolName, UsbPort};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::vm::retry::patiently;
use crate::failure::Failure;
use crate::support::hosts;

/// A pool or device, which one host has under a name.
pub(super) trait HostEntry:
    Clone + PartialEq + JsonSchema + Serialize + DeserializeOwned
{
    /// Word for this kind of entry in messages.
    const NOUN: &str;
    /// Most entries of this kind on one host.
    const PER_HOST_MAX: usize;

    /// Returns the number of such entries that a node has now.
    async fn count(client: &Client, node: NodeId) -> anyhow::Result<usize>;

    /// Returns true if two entries of one host mean the same folder or device.
    fn is_same_as(&self, other: &Self) -> bool;

    /// Returns the entry's name and its host.
    fn key(&self) -> (&str, &str);

    /// Returns the entry that a host has under a name now. The answer spells the host as `host` does.
    async fn read(client: &Client, name: &str, host: &str) -> anyhow::Result<Option<Self>>;

    /// Returns true if this entry describes the entry that a host has.
    fn describes(&self, present: &Self) -> bool;

    async fn write(&self, client: &Client, dry_run: bool) -> anyhow::Result<()>;

    async fn delete(&self, client: &Client) -> anyhow::Result<()>;
}

/// Pool that a host must have.
#[derive(Debug, Clone, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PoolEntry {
    /// Name of the pool.
    name: PoolName,
    /// Name of the host, or the number of its node.
    host: String,
    /// Absolute path of the folder. It cannot change.
    path: String,
}

/// Device that must have a name on a host. It has either `pci`, or some of `usb`, `serial` and `port`.
#[derive(Debug, Clone, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeviceEntry {
    /// Name by which VMs use it.
    name: DeviceName,
    /// Name of the host, or the number of its node.
    host: String,
    /// Ids of a USB device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    usb: Option<DeviceIds>,
    /// Serial number of a USB device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    serial: Option<String>,
    /// Port of a USB device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    port: Option<UsbPort>,
    /// Address of a PCI device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pci: Option<PciAddress>,
}

pub(super) async fn node_of(client: &Client, host: &str) -> anyhow::Result<NodeId> {
    hosts::load(client).await?;
    Ok(hosts::parse(host).map_err(Failure::usage)?)
}

impl HostEntry for PoolEntry {
    const NOUN: &str = "pool";
    const PER_HOST_MAX: usize = POOLS_PER_NODE_MAX;

    async fn count(client: &Client, node: NodeId) -> anyhow::Result<usize> {
        let pools = patiently(client, async |client| client.pools().await).await?;
        let added = pools.iter().filter(|pool| !pool.name.is_default());
        Ok(added.filter(|pool| pool.node == node).count())
    }

    fn is_same_as(&self, other: &Self) -> bool {
        self.describes(other)
    }

    fn key(&self) -> (&str, &str) {
        (self.name.as_str(), &self.host)
    }

    async fn read(client: &Client, name: &str, host: &str) -> anyhow::Result<Option<Self>> {
        let node = node_of(client, host).await?;
        let pools = patiently(client, async |client| client.pools().await).await?;
        let found = pools
            .into_iter()
            .find(|pool| pool.node == node && pool.name.as_str() == name);
        let Some(pool) = found else {
            return Ok(None);
        };
        Ok(pool.path.map(|path| Self {
            name: pool.name,
            host: host.to_owned(),
            path,
        }))
    }

    fn describes(&self, present: &Self) -> bool {
        self.path.trim_end_matches('/') == present.path.trim_end_matches('/')
    }

    async fn write(&self, client: &Client, dry_run: bool) -> anyhow::Result<()> {
        let node = node_of(client, &self.host).await?;
        let request = PutPool::new(self.path.clone(), dry_run);
        patiently(client, async |client| {
            client.put_pool(node, &self.name, &request).await
        })
        .await?;
        Ok(())
    }

    async fn delete(&self, client: &Client) -> anyhow::Result<()> {
        let node = node_of(client, &self.host).await?;
        Ok(patiently(client, async |client| {
            client.delete_pool(node, &self.name, false).await
        })
        .await?)
    }
}

impl HostEntry for DeviceEntry {
    const NOUN: &str = "device";
    const PER_HOST_MAX: usize = DEVICES_PER_NODE_MAX;

    async fn count(client: &Client, node: NodeId) -> anyhow::Result<usize> {
        let devices = patiently(client, async |client| client.devices().await).await?;
        let on_node = devices
            .iter()
            .filter(|device| device.definition.node == node);
        Ok(on_node.count())
    }

    fn is_same_as(&self, other: &Self) -> bool {
        self.usb == other.usb
            && self.serial == other.serial
            && self.port == other.port
            && self.pci == other.pci
    }

    fn key(&self) -> (&str, &str) {
        (self.name.as_str(), &self.host)
    }

    async fn read(client: &Client, name: &str, host: &str) -> anyhow::Result<Option<Self>> {
        let node = node_of(client, host).await?;
        let everywhere = client.clone().in_project(None);
        let devices = patiently(&everywhere, async |client| client.devices().await).await?;
        let mut definitions = devices.into_iter().map(|view| view.definition);
        let found = definitions.find(|device| device.node == node && device.name.as_str() == name);
        Ok(found.map(|device| Self {
            name: device.name,
            host: host.to_owned(),
            usb: device.usb,
            serial: device.serial,
            port: device.port,
            pci: device.pci,
        }))
    }

    fn describes(&self, present: &Self) -> bool {
        self == present
    }

    async fn write(&self, client: &Client, dry_run: bool) -> anyhow::Result<()> {
        let node = node_of(client, &self.host).await?;
        let mut request = PutDevice::default();
        request.usb.clone_from(&self.usb);
        request.serial.clone_from(&self.serial);
        request.port.clone_from(&self.port);
        request.pci.clone_from(&self.pci);
        request.dry_run = dry_run;
        patiently(client, async |client| {
            client.put_device(node, &self.name, &request).await
        })
        .await?;
        Ok(())
    }

    async fn delete(&self, client: &Client) -> anyhow::Result<()> {
        let node = node_of(client, &self.host).await?;
        Ok(patiently(client, async |client| {
            client.delete_device(node, &self.name).await
        })
        .await?)
    }
}
