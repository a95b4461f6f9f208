//! Requests about the USB and PCI devices of hosts.

use axum::extract::State;
use blixard_api::{DeviceView, Fault, FoundDeviceView, HostDevicesView, PutDevice};
use blixard_core::{Change, Device, DeviceChange, DeviceDefinition, DeviceName, NodeId, PciGroup};
use blixard_hypervisor::passthrough::{FoundDevice, HostDevices};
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
    let look = move |state: &blixard_core::State, _| {
        let is_allowed = |device: &&Device| {
            let allows = |project: &str| {
                let restricted = state.restricted_project(project);
                restricted.is_none_or(|it| it.devices.contains(&device.definition.name))
            };
            access
                .listed_projects()
                .is_none_or(|all| all.iter().any(|it| allows(it.as_str())))
        };
        let view = |device: &Device| {
            let vm = state.vm_with_device(device.definition.node, &device.definition.name);
            DeviceView::new(
                device,
                access.listed_vms(vm.map(|vm| &vm.name).into_iter()).pop(),
            )
        };
        Ok(Vec::from_iter(
            state.devices.all().filter(is_allowed).map(view),
        ))
    };
    server.long_response(look).await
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
    let view = |device: FoundDevice| {
        let name = named.iter().find(|it| device.is_part_of(it));
        let mut view = FoundDeviceView::new(device.ids, device.description);
        view.name = name.map(|it| it.definition.name.clone());
        view.pci = device.pci;
        view.port = device.port;
        view.serial = device.serial;
        view.obstacle = device.obstacle;
        view
    };
    Ok(Json(HostDevicesView::new(
        me,
        found.into_iter().map(view).collect(),
    )))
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

    let change = |device: &Device| Change::Device(DeviceChange::Define(Box::new(device.clone())));
    let mut device = Device::new(definition, PciGroup::new());
    let raft = &server.inner.raft;
    raft.read(|state| state.check_level(&change(&device)))?;
    let others = raft.read(|state| {
        let own = state.devices.of(me).map(|it| it.definition.clone());
        Vec::from_iter(own.filter(|it| it.name != name))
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
        server.change(context, change(&device)).await?;
    }
    Ok(Json(DeviceView::new(&device, None)))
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
