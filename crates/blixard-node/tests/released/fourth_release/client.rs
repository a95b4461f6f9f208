//! Requests that release 0.4.0 has added to the client.

use blixard_api::{
    AddImage, AttachPoint, AttachmentView, BeginOperation, Client, ClientError, ClientView,
    DefaultsQuery, DeviceView, EmptyTrash, HostDevicesView, ImageView, NodeNameView,
    OperationFilter, OperationView, PolicyView, PoolView, ProbeView, ProjectView, PutDevice,
    PutGrant, PutPolicy, PutPool, PutProject, RestoreFromTrash, RestoredView, RuleView, SignOnView,
    SubnetView, TargetKeyView, TrashView, Tunnel, VmBatch, VmStepView,
};
use blixard_core::{
    Architecture, DeviceName, EndpointId, GroupName, IdentityProvider, LabelChange, NodeId,
    OperationId, PointId, PolicyName, PoolName, ProjectName, RuleId, SignOnRule, Subnet,
    TargetName, VmDefinition, VmName,
};

async fn add_image_for(
    client: &Client,
    request: &AddImage,
    architecture: Architecture,
) -> Result<ImageView, ClientError> {
    Client::add_image_for(client, request, architecture).await
}

async fn add_rule(client: &Client, rule: &SignOnRule) -> Result<RuleView, ClientError> {
    Client::add_rule(client, rule).await
}

async fn attach_point(
    client: &Client,
    vm: &VmName,
    request: &AttachPoint,
) -> Result<AttachmentView, ClientError> {
    Client::attach_point(client, vm, request).await
}

async fn attachments(client: &Client, vm: &VmName) -> Result<Vec<AttachmentView>, ClientError> {
    Client::attachments(client, vm).await
}

async fn begin_operation(
    client: &Client,
    request: &BeginOperation,
) -> Result<OperationView, ClientError> {
    Client::begin_operation(client, request).await
}

async fn caller(client: &Client) -> Result<ClientView, ClientError> {
    Client::caller(client).await
}

async fn cancel_operation(client: &Client, id: OperationId) -> Result<OperationView, ClientError> {
    Client::cancel_operation(client, id).await
}

async fn change_vms(client: &Client, batch: &VmBatch) -> Vec<Result<VmStepView, ClientError>> {
    Client::change_vms(client, batch).await
}

async fn defaults(client: &Client, query: &DefaultsQuery) -> Result<VmDefinition, ClientError> {
    Client::defaults(client, query).await
}

async fn delete_device(
    client: &Client,
    node: NodeId,
    name: &DeviceName,
) -> Result<(), ClientError> {
    Client::delete_device(client, node, name).await
}

async fn delete_policy(client: &Client, name: &PolicyName) -> Result<(), ClientError> {
    Client::delete_policy(client, name).await
}

async fn delete_pool(
    client: &Client,
    node: NodeId,
    name: &PoolName,
    force: bool,
) -> Result<(), ClientError> {
    Client::delete_pool(client, node, name, force).await
}

async fn delete_project(client: &Client, name: &ProjectName) -> Result<(), ClientError> {
    Client::delete_project(client, name).await
}

async fn detach_point(client: &Client, vm: &VmName, point: PointId) -> Result<(), ClientError> {
    Client::detach_point(client, vm, point).await
}

async fn devices(client: &Client) -> Result<Vec<DeviceView>, ClientError> {
    Client::devices(client).await
}

async fn empty_trash(client: &Client, request: &EmptyTrash) -> Result<TrashView, ClientError> {
    Client::empty_trash(client, request).await
}

async fn home_project(client: &Client) -> Result<ProjectName, ClientError> {
    Client::home_project(client).await
}

async fn host_devices(client: &Client, node: NodeId) -> Result<HostDevicesView, ClientError> {
    Client::host_devices(client, node).await
}

async fn label_node(
    client: &Client,
    node: NodeId,
    change: &LabelChange,
) -> Result<(), ClientError> {
    Client::label_node(client, node, change).await
}

async fn losses_of_removal(client: &Client, node: NodeId) -> Result<Vec<String>, ClientError> {
    Client::losses_of_removal(client, node).await
}

async fn node_names(client: &Client) -> Result<Vec<NodeNameView>, ClientError> {
    Client::node_names(client).await
}

async fn operation(client: &Client, id: OperationId) -> Result<OperationView, ClientError> {
    Client::operation(client, id).await
}

async fn operations(
    client: &Client,
    filter: &OperationFilter,
) -> Result<Vec<OperationView>, ClientError> {
    Client::operations(client, filter).await
}

async fn policies(client: &Client) -> Result<Vec<PolicyView>, ClientError> {
    Client::policies(client).await
}

async fn policy(client: &Client, name: &PolicyName) -> Result<PolicyView, ClientError> {
    Client::policy(client, name).await
}

async fn pools(client: &Client) -> Result<Vec<PoolView>, ClientError> {
    Client::pools(client).await
}

async fn probe_target(client: &Client, name: &TargetName) -> Result<ProbeView, ClientError> {
    Client::probe_target(client, name).await
}

async fn project(client: &Client, name: &ProjectName) -> Result<ProjectView, ClientError> {
    Client::project(client, name).await
}

async fn projects(client: &Client) -> Result<Vec<ProjectView>, ClientError> {
    Client::projects(client).await
}

async fn purge(client: &Client, of: &GroupName) -> Result<(), ClientError> {
    Client::purge(client, of).await
}

async fn put_device(
    client: &Client,
    node: NodeId,
    name: &DeviceName,
    request: &PutDevice,
) -> Result<DeviceView, ClientError> {
    Client::put_device(client, node, name, request).await
}

async fn put_grant(
    client: &Client,
    key: EndpointId,
    request: &PutGrant,
) -> Result<ClientView, ClientError> {
    Client::put_grant(client, key, request).await
}

async fn put_policy(client: &Client, request: &PutPolicy) -> Result<PolicyView, ClientError> {
    Client::put_policy(client, request).await
}

async fn put_pool(
    client: &Client,
    node: NodeId,
    name: &PoolName,
    request: &PutPool,
) -> Result<Option<PoolView>, ClientError> {
    Client::put_pool(client, node, name, request).await
}

async fn put_project(client: &Client, request: &PutProject) -> Result<ProjectView, ClientError> {
    Client::put_project(client, request).await
}

async fn remove_rule(client: &Client, id: RuleId) -> Result<(), ClientError> {
    Client::remove_rule(client, id).await
}

async fn restore_from_trash(
    client: &Client,
    request: &RestoreFromTrash,
) -> Result<RestoredView, ClientError> {
    Client::restore_from_trash(client, request).await
}

async fn revoke_grant(
    client: &Client,
    key: EndpointId,
    project: Option<&ProjectName>,
) -> Result<(), ClientError> {
    Client::revoke_grant(client, key, project).await
}

async fn set_provider(
    client: &Client,
    provider: Option<&IdentityProvider>,
) -> Result<SignOnView, ClientError> {
    Client::set_provider(client, provider).await
}

async fn set_subnet(client: &Client, subnet: Subnet) -> Result<SubnetView, ClientError> {
    Client::set_subnet(client, subnet).await
}

async fn sign_in(
    client: &Client,
    token: Option<String>,
    prompt: impl Fn(&str, &str),
) -> Result<ClientView, ClientError> {
    Client::sign_in(client, token, prompt).await
}

async fn sign_on(client: &Client) -> Result<SignOnView, ClientError> {
    Client::sign_on(client).await
}

async fn subnet(client: &Client) -> Result<SubnetView, ClientError> {
    Client::subnet(client).await
}

async fn target_key(client: &Client, name: &TargetName) -> Result<TargetKeyView, ClientError> {
    Client::target_key(client, name).await
}

async fn trash(client: &Client) -> Result<TrashView, ClientError> {
    Client::trash(client).await
}

async fn tunnel_to_ssh(client: &Client, name: &VmName) -> Result<Tunnel, ClientError> {
    Client::tunnel_to_ssh(client, name).await
}
