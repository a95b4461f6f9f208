//! Requests about the USB and PCI devices of hosts.

use axum::extract::State;
use blixard_api::{DeviceView, Fault, FoundDeviceView, HostDevicesView, PutDevice};
use blixard_core::{Change, Device, DeviceChange, DeviceDefinition, DeviceName, NodeId, PciGroup};
use blixard_hypervisor::passthrough::HostDevices;
use blixard_runtime::tasks;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::api::faults::DeviceFault;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext};
use crate::api::messages::response::{EncodedJson, Json};
use crate::api::state::Server;

pub(crate) async fn list(
    State(server): State<Server>,
    access: Access,
) -> Result<EncodedJson, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let views = server.long_response(move |state, _| {
        let mut views = Vec::new();
        for device in state.devices.all() {
            let DeviceDefinition { node, name, .. } = &device.definition;
            if is_visible(state, &access, name) {
                let user = state.vm_with_device(*node, name).map(|vm| &vm.name);
                views.push(DeviceView::new(
                    device,
                    access.listed_vms(user.into_iter()).pop(),
                ));
            }
        }
        Ok(views)
    });
    views.await
}

/// Returns true if one of the listed projects may use the devices of this name.
fn is_visible(state: &blixard_core::State, access: &Access, device: &DeviceName) -> bool {
    let Some(projects) = access.listed_projects() else {
        return true;
    };
    projects
        .iter()
        .any(|project| match state.restricted_project(project.as_str()) {
            Some(restricted) => restricted.devices.contains(device),
            None => true,
        })
}

/// Lists the devices of this host.
pub(crate) async fn find(State(server): State<Server>) -> Result<Json<HostDevicesView>, Fault> {
    let me = server.inner.me;
    let found = tasks::blocking(|| HostDevices::default().list()).await;
    let found = found.map_err(anyhow::Error::from)?;
    let named: Vec<Device> = server
        .inner
        .raft
        .read(|state| state.devices.of(me).cloned().collect());
    let mut views = Vec::new();
    for device in found {
        let record = named.iter().find(|record| device.is_part_of(record));
        let mut view = FoundDeviceView::new(device.ids, device.description);
        view.name = record.map(|record| record.definition.name.clone());
        view.pci = device.pci;
        view.port = device.port;
        view.serial = device.serial;
        view.obstacle = device.obstacle;
        views.push(view);
    }
    Ok(Json(HostDevicesView::new(me, views)))
}

/// Names a device of this host.
pub(crate) async fn put(
    State(server): State<Server>,
    Path(name): Path<DeviceName>,
    Body(context, request): Body<PutDevice>,
) -> Result<Json<DeviceView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let me = server.inner.me;
    let mut definition = DeviceDefinition::new(name.clone(), me);
    definition.usb = request.usb;
    definition.serial = request.serial;
    definition.port = request.port;
    definition.pci = request.pci;
    definition.check()?;
    if let Some(port) = &definition.port {
        port.check_can_match()?;
    }

    let mut device = Device::new(definition, PciGroup::new());
    let raft = &server.inner.raft;
    raft.read(|state| state.check_level(&define(&device)))?;
    let others = raft.read(|state| {
        let own = state.devices.of(me).map(|other| other.definition.clone());
        Vec::from_iter(own.filter(|other| other.name != name))
    });
    let examine = move || {
        let host = HostDevices::default();
        device.group = host.check_new(&device.definition, &others)?;
        device.problem = host.problem_of(&device);
        Ok(device)
    };
    let device =
        tasks::blocking(examine)
            .await
            .flatten()
            .map_err(|error| DeviceFault::Unusable {
                node: me,
                reason: error.to_string(),
            })?;

    raft.read(|state| state.check_device(&device))?;
    if !request.dry_run {
        server.change(context, define(&device)).await?;
    }
    Ok(Json(DeviceView::new(&device, None)))
}

fn define(device: &Device) -> Change {
    Change::Device(DeviceChange::Define(Box::new(device.clone())))
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Owner {
    /// Number of the node that has the device.
    node: NodeId,
}

pub(crate) async fn delete(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<DeviceName>,
    Query(Owner { node }): Query<Owner>,
) -> Result<Json<()>, Fault> {
    let change = Change::Device(DeviceChange::Remove(node, name));
    server.change(context, change).await?;
    Ok(Json(()))
}
