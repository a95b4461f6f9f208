//! Pools and devices as `apply` and the provider describe them: with the name of their host.

use blixard_api::{PutDevice, PutPool};
use blixard_core::limits::{DEVICES_PER_NODE_MAX, POOLS_PER_NODE_MAX};
use blixard_core::{DeviceIds, DeviceName, NodeId, PciAddress, PoolName, UsbPort};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster::ClusterClient;
use crate::error::Failure;
use crate::hosts::is_number;

/// Something that one host has under a name.
#[allow(
    async_fn_in_trait,
    reason = "no caller sends these futures to another thread"
)]
pub trait HostEntry: Clone + PartialEq + JsonSchema + Serialize + DeserializeOwned {
    /// Word for one such thing in messages.
    const NOUN: &str;
    /// Most of them on one host.
    const PER_HOST_MAX: usize;

    /// Returns how many of them a node has now.
    async fn count(cluster: &ClusterClient, node: NodeId) -> anyhow::Result<usize>;

    /// Returns true if two entries of one host mean the same folder or device.
    fn is_same_as(&self, other: &Self) -> bool;

    /// Returns its name and its host.
    fn key(&self) -> (&str, &str);

    /// Returns the pool or device that a host has under a name now. The result has `host` as it was given, whether name
    /// or number.
    async fn read(cluster: &ClusterClient, name: &str, host: &str) -> anyhow::Result<Option<Self>>;

    /// Returns true if this entry matches `present`, the result of `read`, so that nothing has to be written.
    fn describes(&self, present: &Self) -> bool;

    /// Creates or changes the pool or device.
    async fn write(&self, cluster: &ClusterClient, dry_run: bool) -> anyhow::Result<()>;

    /// Removes the pool or device from its host.
    async fn delete(&self, cluster: &ClusterClient) -> anyhow::Result<()>;
}

/// Pool that a host must have.
#[derive(Debug, Clone, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoolEntry {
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
pub struct DeviceEntry {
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

/// Returns the node of a host that is given by its name, or by the number of its node.
pub(crate) async fn node_of(cluster: &ClusterClient, host: &str) -> anyhow::Result<NodeId> {
    let directory = cluster.hosts().await?;
    if !is_number(host) {
        return Ok(directory.find(host).map_err(Failure::input)?);
    }
    match host.parse() {
        Ok(number @ 1..) => Ok(NodeId(number)),
        _ => Err(Failure::input("a node's number is 1 or higher").into()),
    }
}

impl HostEntry for PoolEntry {
    const NOUN: &str = "pool";
    const PER_HOST_MAX: usize = POOLS_PER_NODE_MAX;

    async fn count(cluster: &ClusterClient, node: NodeId) -> anyhow::Result<usize> {
        let pools = cluster
            .patiently(async |client| client.pools().await)
            .await?;
        let added = pools.iter().filter(|pool| !pool.name.is_default());
        Ok(added.filter(|pool| pool.node == node).count())
    }

    fn is_same_as(&self, other: &Self) -> bool {
        self.describes(other)
    }

    fn key(&self) -> (&str, &str) {
        (self.name.as_str(), &self.host)
    }

    async fn read(cluster: &ClusterClient, name: &str, host: &str) -> anyhow::Result<Option<Self>> {
        let node = node_of(cluster, host).await?;
        let pools = cluster
            .patiently(async |client| client.pools().await)
            .await?;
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

    async fn write(&self, cluster: &ClusterClient, dry_run: bool) -> anyhow::Result<()> {
        let node = node_of(cluster, &self.host).await?;
        let request = PutPool::new(self.path.clone(), dry_run);
        cluster
            .patiently(async |client| client.put_pool(node, &self.name, &request).await)
            .await?;
        Ok(())
    }

    async fn delete(&self, cluster: &ClusterClient) -> anyhow::Result<()> {
        let node = node_of(cluster, &self.host).await?;
        Ok(cluster
            .patiently(async |client| client.delete_pool(node, &self.name, false).await)
            .await?)
    }
}

impl HostEntry for DeviceEntry {
    const NOUN: &str = "device";
    const PER_HOST_MAX: usize = DEVICES_PER_NODE_MAX;

    async fn count(cluster: &ClusterClient, node: NodeId) -> anyhow::Result<usize> {
        let devices = cluster
            .patiently(async |client| client.devices().await)
            .await?;
        let nodes = devices.iter().map(|device| device.definition.node);
        Ok(nodes.filter(|own| *own == node).count())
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

    async fn read(cluster: &ClusterClient, name: &str, host: &str) -> anyhow::Result<Option<Self>> {
        let node = node_of(cluster, host).await?;
        let everywhere = cluster.in_project(None);
        let devices = everywhere
            .patiently(async |client| client.devices().await)
            .await?;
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

    async fn write(&self, cluster: &ClusterClient, dry_run: bool) -> anyhow::Result<()> {
        let node = node_of(cluster, &self.host).await?;
        let mut request = PutDevice::default();
        request.usb.clone_from(&self.usb);
        request.serial.clone_from(&self.serial);
        request.port.clone_from(&self.port);
        request.pci.clone_from(&self.pci);
        request.dry_run = dry_run;
        cluster
            .patiently(async |client| client.put_device(node, &self.name, &request).await)
            .await?;
        Ok(())
    }

    async fn delete(&self, cluster: &ClusterClient) -> anyhow::Result<()> {
        let node = node_of(cluster, &self.host).await?;
        Ok(cluster
            .patiently(async |client| client.delete_device(node, &self.name).await)
            .await?)
    }
}
