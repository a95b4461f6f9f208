//! Joins the refusals of all topics in one type.
//!
//! Each topic has an enum in its `refusal.rs`, which gives each variant a code, a message and a next step. From feature
//! level 5 on, the state stores the variant with its values, so a release may change the texts. Below that level it
//! stores the message, so `compat/refusals.rs` must keep the earlier text. A text that is a field of a variant is
//! stored at each level, and must not change.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::access::AccessRefusal;
use crate::attachment::AttachmentRefusal;
use crate::backup::BackupRefusal;
use crate::cluster::ClusterRefusal;
use crate::container::ContainerRefusal;
use crate::copies::CopiesRefusal;
use crate::definition::DefinitionRefusal;
use crate::device::DeviceRefusal;
use crate::disk::DiskRefusal;
use crate::domain::DomainRefusal;
use crate::explanation::Explanation;
use crate::failover::FailoverRefusal;
use crate::image::ImageRefusal;
use crate::job::JobRefusal;
use crate::lease::LeaseRefusal;
use crate::login::LoginRefusal;
use crate::member::MemberRefusal;
use crate::migration::MigrationRefusal;
use crate::network::NetworkRefusal;
use crate::notification::NotificationRefusal;
use crate::operation::OperationRefusal;
use crate::point::PointRefusal;
use crate::pool::PoolRefusal;
use crate::project::ProjectRefusal;
use crate::replica::ReplicaRefusal;
use crate::team::TeamRefusal;
use crate::trash::TrashRefusal;
use crate::value_refusal::ValueRefusal;
use crate::vm::VmRefusal;
use crate::volume::VolumeRefusal;
use crate::{ErrorCode, Rejection};

/// Reason why a topic refuses a command. It is shown as its message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Refusal(pub(crate) Box<TopicRefusal>);

/// The state stores a variant by its position, so a new topic comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TopicRefusal {
    Attachment(AttachmentRefusal),
    Backup(BackupRefusal),
    Container(ContainerRefusal),
    Copies(CopiesRefusal),
    Definition(DefinitionRefusal),
    Device(DeviceRefusal),
    Disk(DiskRefusal),
    Failover(FailoverRefusal),
    Image(ImageRefusal),
    Job(JobRefusal),
    Lease(LeaseRefusal),
    Login(LoginRefusal),
    Member(MemberRefusal),
    Migration(MigrationRefusal),
    Network(NetworkRefusal),
    Operation(OperationRefusal),
    Point(PointRefusal),
    Pool(PoolRefusal),
    Project(ProjectRefusal),
    Replica(ReplicaRefusal),
    Vm(VmRefusal),
    Volume(VolumeRefusal),
    Access(AccessRefusal),
    Cluster(ClusterRefusal),
    Value(ValueRefusal),
    Notification(NotificationRefusal),
    Team(TeamRefusal),
    Trash(TrashRefusal),
    Domain(DomainRefusal),
}

impl Refusal {
    /// Returns the cause, for programs.
    pub fn code(&self) -> ErrorCode {
        self.explain().code
    }

    /// Returns the action that resolves the refusal, for people.
    pub fn next_step(&self) -> Option<String> {
        Some(self.explain().next_step?.to_string())
    }

    pub(crate) fn explain(&self) -> Explanation {
        match &*self.0 {
            TopicRefusal::Attachment(refusal) => refusal.explain(),
            TopicRefusal::Backup(refusal) => refusal.explain(),
            TopicRefusal::Container(refusal) => refusal.explain(),
            TopicRefusal::Copies(refusal) => refusal.explain(),
            TopicRefusal::Definition(refusal) => refusal.explain(),
            TopicRefusal::Device(refusal) => refusal.explain(),
            TopicRefusal::Disk(refusal) => refusal.explain(),
            TopicRefusal::Failover(refusal) => refusal.explain(),
            TopicRefusal::Image(refusal) => refusal.explain(),
            TopicRefusal::Job(refusal) => refusal.explain(),
            TopicRefusal::Lease(refusal) => refusal.explain(),
            TopicRefusal::Login(refusal) => refusal.explain(),
            TopicRefusal::Member(refusal) => refusal.explain(),
            TopicRefusal::Migration(refusal) => refusal.explain(),
            TopicRefusal::Network(refusal) => refusal.explain(),
            TopicRefusal::Operation(refusal) => refusal.explain(),
            TopicRefusal::Point(refusal) => refusal.explain(),
            TopicRefusal::Pool(refusal) => refusal.explain(),
            TopicRefusal::Project(refusal) => refusal.explain(),
            TopicRefusal::Replica(refusal) => refusal.explain(),
            TopicRefusal::Vm(refusal) => refusal.explain(),
            TopicRefusal::Volume(refusal) => refusal.explain(),
            TopicRefusal::Access(refusal) => refusal.explain(),
            TopicRefusal::Cluster(refusal) => refusal.explain(),
            TopicRefusal::Value(refusal) => refusal.explain(),
            TopicRefusal::Notification(refusal) => refusal.explain(),
            TopicRefusal::Team(refusal) => refusal.explain(),
            TopicRefusal::Trash(refusal) => refusal.explain(),
            TopicRefusal::Domain(refusal) => refusal.explain(),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.explain().message.fmt(f)
    }
}

macro_rules! rejections_from {
    ($($topic:ident: $refusal:ident,)*) => {$(
        impl From<$refusal> for Rejection {
            fn from(refusal: $refusal) -> Self {
                Self::Refused(Refusal(Box::new(TopicRefusal::$topic(refusal))))
            }
        }
    )*};
}

rejections_from! {
    Attachment: AttachmentRefusal,
    Backup: BackupRefusal,
    Container: ContainerRefusal,
    Copies: CopiesRefusal,
    Definition: DefinitionRefusal,
    Device: DeviceRefusal,
    Disk: DiskRefusal,
    Domain: DomainRefusal,
    Failover: FailoverRefusal,
    Image: ImageRefusal,
    Job: JobRefusal,
    Lease: LeaseRefusal,
    Login: LoginRefusal,
    Member: MemberRefusal,
    Migration: MigrationRefusal,
    Network: NetworkRefusal,
    Operation: OperationRefusal,
    Point: PointRefusal,
    Pool: PoolRefusal,
    Project: ProjectRefusal,
    Replica: ReplicaRefusal,
    Vm: VmRefusal,
    Volume: VolumeRefusal,
    Access: AccessRefusal,
    Cluster: ClusterRefusal,
    Value: ValueRefusal,
    Notification: NotificationRefusal,
    Team: TeamRefusal,
    Trash: TrashRefusal,
}
