//! Functions and constants that release 0.4.0 has added, except the requests of the client.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::Ipv4Addr;

use blixard_api::user::UserState;
use blixard_api::{
    BeginDetach, BeginDownload, Client, ClientError, DefaultsQuery, DefinitionView, DeviceView,
    ErrorCode, FailoverEventView, Fault, FaultKind, FoundDeviceView, HostDevicesView,
    InheritedView, LocalApi, MountsView, MoveProgress, NodeNameView, OperationKind,
    OperationProgress, OperationView, PolicyView, ProgressView, ProjectView, PutGrant, PutPolicy,
    PutPool, PutProject, RestoredView, RuleView, SignOnView, SnapshotRestore, StopVm, SubnetView,
    TargetKeyView, TrashEntry, TrashReason, TrashedDisk, Tunnel, VmBatch, VmDeviceView, VmStep,
};
use blixard_core::{
    Allow, Architecture, Attachment, AttachmentSource, BackupPolicy, BackupRestore, BackupTarget,
    BlobHash, ClientRole, ClusterId, ContainerSettings, Device, DeviceDefinition, DeviceIds,
    DeviceName, DiskId, EndpointId, EntryId, EventKind, FeatureLevel, GroupName, Identity,
    IdentityProvider, ImageName, ImageNeeds, JobTask, Manifest, NodeId, OperationId, PciGroup,
    PlannedMove, Point, PointId, Policy, PolicyName, PolicySetting, PoolName, Project, ProjectName,
    ProjectUse, Rejection, RestoreSource, Revision, RoleGrant, RuleId, SignOnRule, SnapshotName,
    SnapshotPolicy, Subnet, TargetName, UnixMs, VmDefinition, VmId, VmName, VolumeName,
    WorkloadHealth,
};
use blixard_node::config::LogsConfig;
use blixard_node::transport::{AccessList, KeyTicket, PeerAddress, SecretKey};

const _: fn(&Allow) -> bool = Allow::names_project;
const _: Architecture = Architecture::NATIVE;
const _: fn(Architecture) -> bool = Architecture::is_arm;
const _: fn(&Architecture) -> bool = Architecture::is_default;
const _: fn(Architecture) -> &'static str = Architecture::linux_name;
const _: fn(&Attachment) -> Vec<(String, Option<&VolumeName>)> = Attachment::disks;
const _: fn(&BackupPolicy) -> Result<(), String> = BackupPolicy::check_zones;
const _: fn(TargetName, PointId) -> BackupRestore = BackupRestore::new;
const _: fn(&BackupRestore) -> RestoreSource = BackupRestore::source;
const _: fn(&BackupTarget) -> bool = BackupTarget::describes_server;
const _: fn(VolumeName, bool) -> BeginDetach = BeginDetach::new;
const _: fn(&Client) -> Option<ProjectName> = Client::chosen_project;
const _: fn(Client, Option<&ProjectName>) -> Client = Client::in_project;
const _: fn(&ClientError) -> ErrorCode = ClientError::code;
const _: fn(&ContainerSettings) -> Option<BlobHash> = ContainerSettings::env_hash;
const _: fn(&ContainerSettings) -> Option<(u32, Option<u32>)> = ContainerSettings::user_ids;
const _: fn(ImageName) -> DefaultsQuery = DefaultsQuery::new;
const _: fn(&DefinitionView) -> bool = DefinitionView::lacks_env;
const _: fn(&Device) -> bool = Device::is_pci;
const _: fn(DeviceDefinition, PciGroup) -> Device = Device::new;
const _: fn(&DeviceDefinition) -> Result<(), Rejection> = DeviceDefinition::check;
const _: fn(DeviceName, NodeId) -> DeviceDefinition = DeviceDefinition::new;
const _: fn(&Device, Option<VmName>) -> DeviceView = DeviceView::new;
const _: fn(DiskId) -> VmId = DiskId::owning_vm;
const _: fn(&EventKind) -> Option<&ImageName> = EventKind::image;
const _: fn(&EventKind) -> &'static str = EventKind::name;
const _: fn(&EventKind) -> Option<NodeId> = EventKind::node;
const _: fn(&EventKind) -> Option<&VmName> = EventKind::vm;
const _: fn(&EventKind) -> &'static str = EventKind::words;
const _: fn(&EventKind) -> Option<FailoverEventView> = FailoverEventView::of;
const _: fn(&[u8]) -> Option<Fault> = Fault::decode;
const _: FeatureLevel = FeatureLevel::FOURTH;
const _: fn(DeviceIds, String) -> FoundDeviceView = FoundDeviceView::new;
const _: fn(&GroupName, &str) -> String = GroupName::command;
const _: fn(NodeId, Vec<FoundDeviceView>) -> HostDevicesView = HostDevicesView::new;
const _: fn(String, String) -> Identity = Identity::new;
const _: fn(&IdentityProvider) -> Result<(), Rejection> = IdentityProvider::check;
const _: fn(&IdentityProvider) -> u64 = IdentityProvider::login_ttl_s;
const _: fn(String, String) -> IdentityProvider = IdentityProvider::new;
const _: fn(PolicySetting, String, Option<PolicyName>) -> InheritedView = InheritedView::new;
const _: fn(&JobTask) -> bool = JobTask::can_be_cancelled;
const _: fn(&KeyTicket) -> SecretKey = KeyTicket::key;
const _: fn(&SecretKey, Vec<PeerAddress>) -> KeyTicket = KeyTicket::new;
const _: fn(&KeyTicket) -> &[PeerAddress] = KeyTicket::peers;
const _: fn(&KeyTicket) -> String = KeyTicket::seal;
const _: fn(&LogsConfig) -> anyhow::Result<()> = LogsConfig::check;
const _: fn(&Manifest) -> bool = Manifest::is_container;
const _: fn(&MountsView, &VmName, &VolumeName) -> Result<(), Fault> = MountsView::check_unmounted;
const _: fn(NodeId, Option<String>) -> NodeNameView = NodeNameView::new;
const _: fn(NodeId, &[PlannedMove]) -> OperationProgress = OperationProgress::of_drain;
const _: fn(OperationId, &str, ProgressView) -> OperationProgress = OperationProgress::of_job;
const _: fn(NodeId, Option<MoveProgress>) -> OperationProgress = OperationProgress::of_move;
const _: fn(&mut OperationView, UnixMs, Option<(ErrorCode, &str)>) = OperationView::end;
const _: fn(OperationId, OperationKind, String) -> OperationView = OperationView::new;
const _: fn(&Point, AttachmentSource, VmName) -> Attachment = Point::attachment;
const _: fn(&Policy) -> Result<(), String> = Policy::check_zones;
const _: fn(&Policy, PolicySetting) -> bool = Policy::gives;
const _: fn(PolicyName, BTreeMap<String, String>) -> Policy = Policy::new;
const _: fn(&Policy) -> Revision = Policy::revision;
const _: fn(&Policy, &VmDefinition) -> bool = Policy::selects;
const _: fn(&Policy, PolicySetting) -> Option<String> = Policy::value_of;
const _: &[PolicySetting] = &PolicySetting::ALL;
const _: fn(Policy, usize) -> PolicyView = PolicyView::new;
const _: fn(&PoolName) -> bool = PoolName::is_default;
const _: fn(&Project) -> bool = Project::has_quota;
const _: fn(ProjectName) -> Project = Project::new;
const _: &str = ProjectName::DEFAULT;
const _: fn(&ProjectName) -> bool = ProjectName::is_default;
const _: fn(&str) -> &str = ProjectName::of_name;
const _: fn(Project, ProjectUse) -> ProjectView = ProjectView::new;
const _: fn(ClientRole, Option<ProjectName>) -> PutGrant = PutGrant::new;
const _: fn(Policy) -> PutPolicy = PutPolicy::new;
const _: fn(String, bool) -> PutPool = PutPool::new;
const _: fn(Project) -> PutProject = PutProject::new;
const _: fn(TrashedDisk, NodeId, UnixMs) -> RestoredView = RestoredView::new;
const _: fn(&RoleGrant, UnixMs) -> bool = RoleGrant::holds_at;
const _: fn(ClientRole, Option<ProjectName>, Option<UnixMs>) -> RoleGrant = RoleGrant::new;
const _: fn(&[u8; 32]) -> SecretKey = SecretKey::from_bytes;
const _: fn(&SignOnRule) -> RuleId = SignOnRule::id;
const _: fn(&SignOnRule, &serde_json::Map<String, serde_json::Value>) -> bool = SignOnRule::matches;
const _: fn(BTreeMap<String, String>, ClientRole) -> SignOnRule = SignOnRule::new;
const _: fn(Option<IdentityProvider>, ClusterId, Vec<RuleView>) -> SignOnView = SignOnView::new;
const _: fn(SnapshotPolicy) -> Result<(), String> = SnapshotPolicy::check_zone;
const _: fn(VmName, SnapshotName) -> SnapshotRestore = SnapshotRestore::new;
const _: fn(Subnet, u16) -> Ipv4Addr = Subnet::address;
const _: fn(Subnet, Ipv4Addr) -> bool = Subnet::contains;
const _: fn(Subnet) -> Ipv4Addr = Subnet::gateway;
const _: fn(Option<Subnet>, Option<Subnet>) -> SubnetView = SubnetView::new;
const _: fn(String) -> TargetKeyView = TargetKeyView::new;
const _: fn(EntryId, NodeId, TrashReason, UnixMs) -> TrashEntry = TrashEntry::new;
const _: fn(DiskId, Option<&GroupName>) -> TrashedDisk = TrashedDisk::new;
const _: fn(&UserState) -> bool = UserState::has_signed_in;
const _: fn(&UserState) -> anyhow::Result<()> = UserState::record_sign_in;
const _: usize = VmBatch::STEPS_MAX;
const _: fn(Vec<VmStep>) -> VmBatch = VmBatch::new;
const _: fn(&VmDefinition) -> Result<(), Rejection> = VmDefinition::check_limits;
const _: fn(&mut VmDefinition, ImageNeeds) = VmDefinition::suit_image;
const _: fn(&mut VmDefinition) = VmDefinition::suit_windows;
const _: fn(DeviceName, Option<String>) -> VmDeviceView = VmDeviceView::new;
const _: fn(&VmName, &VmName) -> Result<(), Rejection> = VmName::check_same_project;
const _: fn(VmName) -> VmStep = VmStep::delete;
const _: fn(&DefinitionView) -> VmStep = VmStep::delete_expecting;
const _: fn(&VmStep) -> &VmName = VmStep::name;
const _: fn(&mut VmStep, &ProjectName) = VmStep::qualify;
const _: fn(VmName) -> VmStep = VmStep::start;
const _: fn(VmName, &StopVm) -> VmStep = VmStep::stop;
const _: fn(WorkloadHealth) -> &'static str = WorkloadHealth::word;
const _: &str = blixard_api::headers::ALL_PROJECTS;
const _: &str = blixard_api::headers::PROJECT_HEADER;
const _: fn(ErrorCode) -> Option<&'static str> = blixard_api::next_step_for;

async fn client_admitted(access_list: &AccessList, key: &EndpointId) {
    AccessList::client_admitted(access_list, key).await
}

async fn tunnel_to_ssh(
    local_api: &LocalApi,
    client: EndpointId,
    name: &VmName,
) -> Result<Tunnel, ClientError> {
    LocalApi::tunnel_to_ssh(local_api, client, name).await
}

fn set_grants(
    access_list: &AccessList,
    clients: impl IntoIterator<Item = (EndpointId, Vec<RoleGrant>)>,
) {
    AccessList::set_grants(access_list, clients)
}

fn variables(settings: &ContainerSettings) -> impl Iterator<Item = String> {
    ContainerSettings::variables(settings)
}

fn invalid_field(field: impl Display, message: impl Display) -> Fault {
    Fault::invalid_field(field, message)
}

fn fault_with_code(kind: FaultKind, code: ErrorCode, message: impl Display) -> Fault {
    Fault::with_code(kind, code, message)
}

fn new_download(name: ImageName, source: impl ToString) -> BeginDownload {
    BeginDownload::new(name, source)
}

fn overlapping_subnets(network: Ipv4Addr, prefix_bits: u8) -> impl Iterator<Item = Subnet> {
    Subnet::overlapping(network, prefix_bits)
}

fn new_progress(step: impl ToString) -> OperationProgress {
    OperationProgress::new(step)
}
