//! Requests about the devices of hosts.

use blixard_core::{DeviceName, NodeId};
use http::Method;

use super::{Client, ClientError};
use crate::views::{DeviceView, HostDevicesView, PutDevice};

impl Client {
    /// Lists the named devices of all hosts.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn devices(&self) -> Result<Vec<DeviceView>, ClientError> {
        self.get("/v1/devices").await
    }

    /// Lists the devices that a host has now, named or not.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn host_devices(&self, node: NodeId) -> Result<HostDevicesView, ClientError> {
        self.get(&format!("/v1/host-devices?node={node}")).await
    }

    /// Names a device of a host, or gives the name to another one.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn put_device(
        &self,
        node: NodeId,
        name: &DeviceName,
        request: &PutDevice,
    ) -> Result<DeviceView, ClientError> {
        self.call(
            Method::PUT,
            &format!("/v1/devices/{name}?node={node}"),
            Some(request),
        )
        .await
    }

    /// Removes the name of a device from a host.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete_device(&self, node: NodeId, name: &DeviceName) -> Result<(), ClientError> {
        let path = format!("/v1/devices/{name}?node={node}");
        self.call(Method::DELETE, &path, None::<&()>).await
    }
}
