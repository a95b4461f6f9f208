//! Functions and constants that release 0.3.0 has added, and those of `blixard_core` that earlier lists lack.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::Ipv4Addr;

use blixard_api::first_boot::FirstBootError;
use blixard_api::ssh::Key;
use blixard_api::{
    AddImage, BackupFilter, Client, ClientError, CloneVm, ClusterView, ComparedView, CordonView,
    CreateBackup, DefinedView, DefinitionView, DeleteDefinition, DrainView, FailOver, FailoverView,
    FileOffer, FileProgress, ImageView, JobView, JoinNetwork, JoinedNetworkView, LabelFilter,
    LanCardView, LanView, Migrate, MountsView, MovePlan, MoveView, PointsView, PrivateCardView,
    ProgressView, PutCordon, PutDefinition, PutLan, PutVolume, ReplicaView, ReportLogin,
    RestoreBackup, RotationView, RouterView, TargetView, Tunnel, UnfinishedLoginView, UsageView,
    VmView, VolumeView, WhatIfView, WhatIfVm,
};
use blixard_core::chunks::Compared;
use blixard_core::{
    Backup, BackupPolicy, BackupTarget, BlobHash, CardDefinition, CdDrive, Consistency, CpuModel,
    Difference, DiskBus, DiskId, FirstBoot, GroupName, GuestSize, ImageName, Job, JobTask,
    LanAddress, LanDefinition, LanName, MacAddress, Manifest, Mebibytes, MoveMode, NodeId,
    PlannedMove, Point, PointId, PointVolume, Ports, Protocol, Reachability, Rejection, Replica,
    Retention, Revision, Rpo, Snapshot, SnapshotName, TargetName, UnixMs, VmDefinition, VmId,
    VmName, VmPoints, VolumeDefinition, VolumeName,
};
use blixard_node::config::NodeConfig;

const _: fn(PointId, VmId) -> Backup = Backup::new;
const _: fn(TargetName) -> BackupPolicy = BackupPolicy::new;
const _: fn(&BackupTarget) -> Result<(), Rejection> = BackupTarget::check;
const _: fn(&CardDefinition) -> bool = CardDefinition::has_rules;
const _: fn(&CardDefinition) -> bool = CardDefinition::is_private;
const _: fn(&CardDefinition) -> Option<&LanName> = CardDefinition::lan;
const _: fn(&CardDefinition, VmId) -> MacAddress = CardDefinition::lan_mac;
const _: fn(&CardDefinition) -> bool = CardDefinition::needs_router;
const _: fn(Option<ImageName>) -> CdDrive = CdDrive::new;
const _: fn(&Client, fn(NodeId)) -> Client = Client::accepting_stale;
const _: fn(&ClientError) -> bool = ClientError::needs_upgrade;
const _: fn(VmName, Option<SnapshotName>) -> CloneVm = CloneVm::new;
const _: fn(Option<ImageName>, Compared) -> ComparedView = ComparedView::new;
const _: fn(NodeId, bool) -> CordonView = CordonView::new;
const _: fn(&CpuModel) -> Option<&str> = CpuModel::name;
const _: fn(bool, Vec<Difference>, VmDefinition) -> DefinedView = DefinedView::new;
const _: fn(&DefinitionView) -> bool = DefinitionView::lacks_user_data;
const _: fn(VmId, VmDefinition) -> DefinitionView = DefinitionView::new;
const _: fn(&DefinitionView) -> DeleteDefinition = DeleteDefinition::expecting;
const _: fn(DiskBus) -> bool = DiskBus::is_virtio;
const _: fn(VmId) -> DiskId = DiskId::of_vm;
const _: fn(&DiskId) -> String = DiskId::short;
const _: fn(Option<NodeId>, NodeId, UnixMs) -> FailoverView = FailoverView::new;
const _: fn(&mut FileProgress, usize) -> std::io::Result<()> = FileProgress::add;
const _: fn(&FirstBoot) -> Option<BlobHash> = FirstBoot::user_data_hash;
const _: fn(&GroupName) -> &str = GroupName::as_str;
const _: fn(&GroupName) -> Option<&VmName> = GroupName::vm;
const _: fn(PointId, JobTask) -> Job = Job::new;
const _: fn(&JobTask) -> bool = JobTask::is_background;
const _: fn(&JobTask) -> Option<&TargetName> = JobTask::target;
const _: fn(PointId, VmName, VmId) -> JobView = JobView::new;
const _: fn(u32, bool) -> JoinNetwork = JoinNetwork::new;
const _: fn(Ipv4Addr, Ipv4Addr, NodeId) -> JoinedNetworkView = JoinedNetworkView::new;
const _: fn(&[u8; 32]) -> Option<Key> = Key::from_private;
const _: fn(&Key) -> [u8; 32] = Key::to_private;
const _: fn(&[LabelFilter], &BTreeMap<String, String>) -> bool = LabelFilter::all_match;
const _: fn(LanAddress, Ipv4Addr) -> bool = LanAddress::contains;
const _: fn(VmId, &LanName, &CardDefinition) -> LanCardView = LanCardView::new;
const _: fn(LanName, String, Option<u16>) -> LanDefinition = LanDefinition::new;
const _: fn(&LanName) -> &str = LanName::as_str;
const _: fn(&LanView) -> LanDefinition = LanView::definition;
const _: fn(&LanDefinition) -> LanView = LanView::new;
const _: fn(NodeId, NodeId, MoveMode) -> MovePlan = MovePlan::new;
const _: fn(&PlannedMove) -> bool = PlannedMove::is_blocked;
const _: fn(PointId, UnixMs, Consistency) -> Point = Point::new;
const _: fn(&PointId) -> String = PointId::short;
const _: fn(VolumeName, Mebibytes) -> PointVolume = PointVolume::new;
const _: fn(VmId, &VmPoints) -> PointsView = PointsView::new;
const _: fn(Ipv4Addr, &CardDefinition) -> PrivateCardView = PrivateCardView::new;
const _: fn(Protocol) -> &'static str = Protocol::word;
const _: fn(PutDefinition, &DefinitionView) -> PutDefinition = PutDefinition::expecting;
const _: fn(VmDefinition) -> PutDefinition = PutDefinition::new;
const _: fn(&LanDefinition, bool) -> PutLan = PutLan::new;
const _: fn(Replica) -> bool = Replica::is_behind;
const _: fn(Replica) -> bool = Replica::is_wanted;
const _: fn(Replica) -> bool = Replica::is_whole;
const _: fn(NodeId, Replica) -> ReplicaView = ReplicaView::new;
const _: fn(VmId, u64, bool) -> ReportLogin = ReportLogin::new;
const _: fn(Retention, &[UnixMs]) -> Vec<usize> = Retention::expired;
const _: fn(&Revision) -> String = Revision::short;
const _: fn(Rpo) -> u64 = Rpo::ms;
const _: fn(&SnapshotName) -> &str = SnapshotName::as_str;
const _: fn(&TargetName) -> &str = TargetName::as_str;
const _: fn(TargetName, &BackupTarget, Vec<VmName>) -> TargetView = TargetView::new;
const _: fn(VmId, VmName, String, String) -> UnfinishedLoginView = UnfinishedLoginView::new;
const _: fn(VmId, u64) -> UsageView = UsageView::new;
const _: fn(&VmDefinition) -> &CardDefinition = VmDefinition::card;
const _: fn(&mut VmDefinition) -> &mut CardDefinition = VmDefinition::card_mut;
const _: fn(&VmDefinition, VmName) -> VmDefinition = VmDefinition::cloned_as;
const _: fn(&VmDefinition, &VmDefinition) -> Vec<Difference> = VmDefinition::differences;
const _: fn(&VmDefinition) -> u64 = VmDefinition::disk_mib;
const _: fn(&mut VmDefinition) = VmDefinition::equip_for_windows;
const _: fn(&VmDefinition, &Manifest) -> bool = VmDefinition::is_lazy;
const _: fn(&VmDefinition) -> Rpo = VmDefinition::max_loss;
const _: fn(VmName, ImageName) -> VmDefinition = VmDefinition::new;
const _: fn(&VmDefinition) -> u8 = VmDefinition::replicas_wanted;
const _: fn(&VmDefinition) -> Revision = VmDefinition::revision;
const _: fn(&mut VmDefinition, Mebibytes) = VmDefinition::set_disk_size;
const _: fn(&VmDefinition) -> GuestSize = VmDefinition::size;
const _: fn(&VmPoints) -> bool = VmPoints::is_restoring;
const _: fn(&VmPoints) -> Option<&Job> = VmPoints::next_job;
const _: for<'a> fn(&'a VmPoints, &SnapshotName) -> Option<&'a Snapshot> = VmPoints::snapshot;
const _: fn(VolumeName, Mebibytes) -> VolumeDefinition = VolumeDefinition::new;
const _: fn(&VolumeName) -> &str = VolumeName::as_str;
const _: fn(&VolumeView) -> VolumeDefinition = VolumeView::definition;
const _: fn(DiskId, &VolumeDefinition, UnixMs) -> VolumeView = VolumeView::new;
const _: fn(Vec<NodeId>, bool, Vec<WhatIfVm>) -> WhatIfView = WhatIfView::new;
const _: fn(VmName, NodeId, i8, Result<NodeId, String>) -> WhatIfVm = WhatIfVm::new;
const _: fn(&str) -> bool = blixard_api::first_boot::begins_private_key;
const _: fn(&FirstBoot, &FirstBoot, bool) -> Result<Option<&'static str>, FirstBootError> =
    blixard_api::first_boot::check;
const _: fn(&str) -> bool = blixard_api::first_boot::has_header;
const _: fn(&str) -> bool = blixard_api::first_boot::is_authorized_key;
const _: fn(&str) -> bool = blixard_api::first_boot::is_private_key;
const _: fn(&[u8]) -> Option<&str> = blixard_api::first_boot::key_type;
const _: &str = blixard_api::headers::STALE_HEADER;
const _: &str = blixard_api::ssh::AUTHORITY_COMMENT;
const _: fn(&NodeConfig) = blixard_node::restore_limits;

async fn cluster_without_digest(client: &Client, stale: bool) -> Result<ClusterView, ClientError> {
    Client::cluster_without_digest(client, stale).await
}

async fn own_node(client: &Client) -> Result<NodeId, ClientError> {
    Client::own_node(client).await
}

async fn definitions(
    client: &Client,
    filters: &[LabelFilter],
) -> Result<Vec<DefinitionView>, ClientError> {
    Client::definitions(client, filters).await
}

async fn definition(client: &Client, name: &VmName) -> Result<DefinitionView, ClientError> {
    Client::definition(client, name).await
}

async fn put_definition(
    client: &Client,
    name: &VmName,
    request: &PutDefinition,
) -> Result<DefinedView, ClientError> {
    Client::put_definition(client, name, request).await
}

async fn delete_definition(
    client: &Client,
    name: &VmName,
    conditions: DeleteDefinition,
) -> Result<(), ClientError> {
    Client::delete_definition(client, name, conditions).await
}

async fn vms_with_labels(
    client: &Client,
    stale: bool,
    filters: &[LabelFilter],
) -> Result<Vec<VmView>, ClientError> {
    Client::vms_with_labels(client, stale, filters).await
}

async fn login_rotation(client: &Client) -> Result<RotationView, ClientError> {
    Client::login_rotation(client).await
}

async fn rotate_logins(client: &Client) -> Result<RotationView, ClientError> {
    Client::rotate_logins(client).await
}

async fn report_login(client: &Client, report: &ReportLogin) -> Result<(), ClientError> {
    Client::report_login(client, report).await
}

async fn usage(client: &Client) -> Result<Vec<UsageView>, ClientError> {
    Client::usage(client).await
}

async fn migrate(
    client: &Client,
    name: &VmName,
    request: &Migrate,
) -> Result<MovePlan, ClientError> {
    Client::migrate(client, name, request).await
}

async fn vm_move(client: &Client, name: &VmName) -> Result<MoveView, ClientError> {
    Client::vm_move(client, name).await
}

async fn cancel_move(client: &Client, name: &VmName) -> Result<(), ClientError> {
    Client::cancel_move(client, name).await
}

async fn suspend_vm(client: &Client, name: &VmName) -> Result<VmView, ClientError> {
    Client::suspend_vm(client, name).await
}

async fn cordons(client: &Client) -> Result<Vec<CordonView>, ClientError> {
    Client::cordons(client).await
}

async fn cordon(client: &Client, node: NodeId, request: &PutCordon) -> Result<(), ClientError> {
    Client::cordon(client, node, request).await
}

async fn uncordon(client: &Client, node: NodeId) -> Result<(), ClientError> {
    Client::uncordon(client, node).await
}

async fn drain_plan(
    client: &Client,
    node: NodeId,
    allows_cold: bool,
) -> Result<DrainView, ClientError> {
    Client::drain_plan(client, node, allows_cold).await
}

async fn rebalancing(client: &Client) -> Result<Vec<PlannedMove>, ClientError> {
    Client::rebalancing(client).await
}

async fn lans(client: &Client) -> Result<Vec<LanView>, ClientError> {
    Client::lans(client).await
}

async fn put_lan(
    client: &Client,
    name: &LanName,
    request: &PutLan,
) -> Result<LanView, ClientError> {
    Client::put_lan(client, name, request).await
}

async fn delete_lan(client: &Client, name: &LanName) -> Result<(), ClientError> {
    Client::delete_lan(client, name).await
}

async fn join_network(
    client: &Client,
    request: JoinNetwork,
) -> Result<JoinedNetworkView, ClientError> {
    Client::join_network(client, request).await
}

async fn tunnel_to_network(client: &Client, session: u32) -> Result<Tunnel, ClientError> {
    Client::tunnel_to_network(client, session).await
}

async fn cancel_jobs(client: &Client, vm: &VmName) -> Result<(), ClientError> {
    Client::cancel_jobs(client, vm).await
}

async fn points(client: &Client, vm: &VmName) -> Result<PointsView, ClientError> {
    Client::points(client, vm).await
}

async fn job_progress(client: &Client, vm: &VmName) -> Result<ProgressView, ClientError> {
    Client::job_progress(client, vm).await
}

async fn create_snapshot(
    client: &Client,
    vm: &VmName,
    name: &SnapshotName,
) -> Result<JobView, ClientError> {
    Client::create_snapshot(client, vm, name).await
}

async fn delete_snapshot(
    client: &Client,
    vm: &VmName,
    name: &SnapshotName,
) -> Result<JobView, ClientError> {
    Client::delete_snapshot(client, vm, name).await
}

async fn restore_snapshot(
    client: &Client,
    vm: &VmName,
    name: &SnapshotName,
) -> Result<JobView, ClientError> {
    Client::restore_snapshot(client, vm, name).await
}

async fn clone_vm(client: &Client, vm: &VmName, request: &CloneVm) -> Result<JobView, ClientError> {
    Client::clone_vm(client, vm, request).await
}

async fn targets(client: &Client) -> Result<Vec<TargetView>, ClientError> {
    Client::targets(client).await
}

async fn add_target(
    client: &Client,
    name: &TargetName,
    target: &BackupTarget,
) -> Result<(), ClientError> {
    Client::add_target(client, name, target).await
}

async fn remove_target(client: &Client, name: &TargetName) -> Result<(), ClientError> {
    Client::remove_target(client, name).await
}

async fn create_backup(
    client: &Client,
    vm: &VmName,
    request: &CreateBackup,
) -> Result<JobView, ClientError> {
    Client::create_backup(client, vm, request).await
}

async fn backups(
    client: &Client,
    target: &TargetName,
    filter: &BackupFilter,
) -> Result<Vec<Backup>, ClientError> {
    Client::backups(client, target, filter).await
}

async fn restore_backup(
    client: &Client,
    target: &TargetName,
    backup: PointId,
    request: &RestoreBackup,
) -> Result<JobView, ClientError> {
    Client::restore_backup(client, target, backup, request).await
}

async fn delete_backup(
    client: &Client,
    target: &TargetName,
    backup: PointId,
    force: bool,
) -> Result<Option<JobView>, ClientError> {
    Client::delete_backup(client, target, backup, force).await
}

async fn reach(
    client: &Client,
    from: &VmName,
    to: &VmName,
    ports: Option<Ports>,
) -> Result<Reachability, ClientError> {
    Client::reach(client, from, to, ports).await
}

async fn router(client: &Client, node: Option<NodeId>) -> Result<RouterView, ClientError> {
    Client::router(client, node).await
}

async fn restart_router(client: &Client, node: Option<NodeId>) -> Result<NodeId, ClientError> {
    Client::restart_router(client, node).await
}

async fn volumes(client: &Client) -> Result<Vec<VolumeView>, ClientError> {
    Client::volumes(client).await
}

async fn volume(client: &Client, name: &VolumeName) -> Result<VolumeView, ClientError> {
    Client::volume(client, name).await
}

async fn put_volume(
    client: &Client,
    name: &VolumeName,
    request: &PutVolume,
) -> Result<VolumeView, ClientError> {
    Client::put_volume(client, name, request).await
}

async fn add_data_image(client: &Client, request: &AddImage) -> Result<ImageView, ClientError> {
    Client::add_data_image(client, request).await
}

async fn delete_volume(client: &Client, name: &VolumeName) -> Result<(), ClientError> {
    Client::delete_volume(client, name).await
}

async fn mounts(
    client: &Client,
    vm: &VmName,
    volume: &VolumeName,
) -> Result<MountsView, ClientError> {
    Client::mounts(client, vm, volume).await
}

async fn unplug(client: &Client, vm: &VmName, volume: &VolumeName) -> Result<(), ClientError> {
    Client::unplug(client, vm, volume).await
}

async fn replicas(client: &Client, of: &GroupName) -> Result<Vec<ReplicaView>, ClientError> {
    Client::replicas(client, of).await
}

async fn what_if(client: &Client, lose: &[String]) -> Result<WhatIfView, ClientError> {
    Client::what_if(client, lose).await
}

async fn fail_over(
    client: &Client,
    of: &GroupName,
    request: &FailOver,
) -> Result<FailoverView, ClientError> {
    Client::fail_over(client, of, request).await
}

async fn take(value: &FileOffer) -> std::io::Result<(File, FileProgress)> {
    FileOffer::take(value).await
}

async fn streams(
    client: &Client,
    vm: &VmName,
    volume: &VolumeName,
    file: &File,
) -> Result<(), ClientError> {
    let disk = client
        .export_disk(vm, None::<&SnapshotName>, Some(volume))
        .await?;
    let _: &dyn futures::Stream<Item = std::io::Result<bytes::Bytes>> = &disk;
    let _: Option<blixard_api::BlobView> = client.offer_file(file, |_: usize| ()).await?;
    Ok(())
}

async fn stored_backups(
    client: &Client,
    target: &TargetName,
    filter: &BackupFilter,
    id: PointId,
) -> Result<(), ClientError> {
    let _: Vec<Backup> = client
        .verify_backups(target, filter, &|_: &ProgressView| ())
        .await?;
    client
        .import_backup_image(target, id, &|_: &ProgressView| ())
        .await
}

const _: for<'a> fn(&mut &'a [u8]) -> Option<&'a [u8]> = blixard_api::first_boot::take_field;
const _: fn(String) -> BackupTarget = BackupTarget::new;
const _: fn(String, String) -> blixard_core::ProtectionGap = blixard_core::ProtectionGap::new;
const _: fn(&mut VmDefinition, &[blixard_core::Publication]) = VmDefinition::publish;

fn lists(definition: &VmDefinition) {
    let _: Vec<(&LanName, &CardDefinition)> = definition.lan_cards().collect();
    let _: Vec<&blixard_core::PublishedPort> = definition.ports().collect();
    let _: Vec<&ImageName> = definition.hardware.cd_images().collect();
}
