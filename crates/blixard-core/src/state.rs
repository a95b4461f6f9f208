//! The replicated state of the cluster.
#![allow(deprecated, reason = "snapshots have a deprecated form")]

mod apply;
mod check;
mod format;
mod index;
mod index_tables;

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::cluster::{
    Architecture, Client, FeatureLevel, LogPosition, Node, NodeLabels, Settings, Token,
};
use crate::device::Devices;
use crate::disk::{Deletion, Disk, Storage};
use crate::document::DocumentsSecret;
use crate::domain::{Authority, DomainSettings};
use crate::host::Runs;
use crate::image::{BootRecord, Image, Prefetch, Starts};
use crate::lease::Availability;
use crate::login::Logins;
use crate::migration::Migrations;
use crate::network::{Lans, PrivateNetwork};
use crate::notification::Notifications;
use crate::operation::Operations;
use crate::point::Points;
use crate::pool::Pools;
use crate::stamp::DiskHistory;
use crate::team::Teams;
use crate::vm::DomainName;
use crate::vm::{BootMode, Definitions, GuestHalt, GuestReport, Policies, Vm, VmOptions};
use crate::{
    Audit, ClusterId, DiskId, EndpointId, History, ImageId, NodeId, Outcome, RequestKey, TokenId,
    VmId,
};

pub use format::DecodeError;
#[doc(hidden)]
pub use index_tables::VmIndex;

pub(crate) use apply::check_reporter;
pub(crate) use index_tables::VmSet;

/// State that all members of the cluster have agreed on.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct State {
    /// Id of the cluster; `None` before the first command.
    pub cluster: Option<ClusterId>,
    /// Settings of the cluster.
    pub settings: Settings,
    /// The members.
    pub nodes: BTreeMap<NodeId, Node>,
    /// Keys of removed nodes, oldest first. A removed node that comes back learns from this that it was removed.
    pub removed: VecDeque<EndpointId>,
    /// Join tokens.
    pub tokens: BTreeMap<TokenId, Token>,
    /// Keys that may use the control API.
    pub clients: BTreeMap<EndpointId, Client>,
    /// The catalog of images.
    pub images: BTreeMap<ImageId, Image>,
    /// The VMs.
    pub vms: BTreeMap<VmId, Vm>,
    /// Answers to the last requests, oldest first, so that a retry gets the first answer.
    pub answered: VecDeque<(RequestKey, Outcome)>,
    /// Audit trail: the last requested writes.
    pub audit: Audit,
    /// Secret with which members find and write documents; `None` until the cluster is fully set up. No API view
    /// contains it.
    pub documents_secret: Option<DocumentsSecret>,
    /// Parts of images that a boot reads, as far as nodes have recorded them.
    pub boots: BTreeMap<ImageId, BootRecord>,
    /// Prefetches of images, by node.
    pub prefetches: BTreeMap<ImageId, BTreeMap<NodeId, Prefetch>>,
    /// Recent starts of VMs of each image, by the site of their nodes.
    pub starts: BTreeMap<ImageId, BTreeMap<String, Starts>>,
    /// Last log position before each of the last recoveries of the cluster, oldest first.
    pub recoveries: VecDeque<LogPosition>,
    /// Events. This must stay the last field of format 1, because [`State::digest`] cuts it off the end of the
    /// encoding.
    pub history: History,
    /// Feature level. This field and all later ones are sections of a snapshot: see `format.rs`.
    #[serde(skip)]
    pub level: FeatureLevel,
    /// Options of the VMs that do not have the default ones.
    #[serde(skip)]
    #[deprecated(since = "0.3.0", note = "use `State::definition`")]
    pub vm_options: BTreeMap<VmId, VmOptions>,
    /// Boot modes of the images that do not have the default one.
    #[serde(skip)]
    pub boot_modes: BTreeMap<ImageId, BootMode>,
    /// Reports from inside running guests.
    #[serde(skip)]
    pub guests: BTreeMap<VmId, GuestReport>,
    /// Recipients of notifications, and what waits for them.
    #[serde(skip)]
    pub notifications: Notifications,
    /// Definitions of the VMs.
    #[serde(skip)]
    pub definitions: Definitions,
    /// Records of disks.
    #[serde(skip)]
    pub disks: BTreeMap<DiskId, Disk>,
    /// Secrets for logins to guests.
    #[serde(skip)]
    pub logins: Logins,
    /// Snapshots, backups and their jobs.
    #[serde(skip)]
    pub points: Points,
    /// Volumes and replicas.
    #[serde(skip)]
    pub storage: Storage,
    /// Leases and protected VMs.
    #[serde(skip)]
    pub availability: Availability,
    /// Addresses of the private network.
    #[serde(skip)]
    pub network: PrivateNetwork,
    /// LANs, and the networks that each node can give to guests.
    #[serde(skip)]
    pub lans: Lans,
    /// Migrations, cordons and suspended guests.
    #[serde(skip)]
    pub moves: Migrations,
    /// Names of the nodes' hosts.
    #[serde(skip)]
    pub host_names: BTreeMap<NodeId, String>,
    /// Guests that were halted at their last report.
    #[serde(skip)]
    pub halts: BTreeMap<VmId, GuestHalt>,
    /// Deleted VMs and volumes whose files are not all in a trash yet.
    #[serde(skip)]
    pub deletions: BTreeMap<DiskId, Deletion>,
    /// Highest number of a node that was removed, from feature level 4 on.
    #[serde(skip)]
    pub last_removed: Option<NodeId>,
    /// Hardware that guests have got from their hosts.
    #[serde(skip)]
    pub runs: Runs,
    /// Operations, and their history.
    #[serde(skip)]
    pub operations: Operations,
    /// Assigned and configured labels, kept separately, of each node to which an admin has assigned labels.
    #[serde(skip)]
    pub node_labels: BTreeMap<NodeId, NodeLabels>,
    /// Architectures of the images that are not for x86-64.
    #[serde(skip)]
    pub architectures: BTreeMap<ImageId, Architecture>,
    /// Projects, grants that expire or are limited to one project, and single sign-on.
    #[serde(skip)]
    pub teams: Teams,
    /// Settings for the VMs with certain labels.
    #[serde(skip)]
    pub policies: Policies,
    /// Folders of hosts for disks, and the copies in them.
    #[serde(skip)]
    pub pools: Pools,
    /// Devices of hosts that guests may get.
    #[serde(skip)]
    pub devices: Devices,
    /// The newest stamp of each disk, from feature level 5 on.
    #[serde(skip)]
    #[doc(hidden)]
    pub histories: BTreeMap<DiskId, DiskHistory>,
    /// Certificates and health checks of domains.
    #[serde(skip)]
    #[doc(hidden)]
    pub domains: BTreeMap<DomainName, DomainSettings>,
    /// CAs that issue certificates, by the suffix of their names.
    #[serde(skip)]
    #[doc(hidden)]
    pub authorities: BTreeMap<String, Authority>,
    /// See [`State::build_index`]. No snapshot has it.
    #[serde(skip)]
    #[doc(hidden)]
    pub index: VmIndex,
}
