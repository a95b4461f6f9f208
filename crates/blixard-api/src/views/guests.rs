//! Options of vms, and access to their guests.

use std::collections::BTreeMap;

use blixard_core::{BackupFailure, BootMode, GuestSize, LastBackup, UnixMs, Verification};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::storage::{CopyView, VolumeView};

/// Properties of a vm that release 0.1.0 does not have.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VmOptionsView {
    /// Labels, for users and their tools.
    pub labels: BTreeMap<String, String>,
    /// Description; empty if there is none.
    pub description: String,
    /// Way in which the vm boots, unless its image is a kernel.
    pub boot_mode: BootMode,
    /// True if the vm has a screen.
    pub screen: bool,
    /// Size of the guest until its next start; `null` unless that differs from the size of the vm.
    pub size_until_restart: Option<GuestSize>,
    /// Number of its snapshots.
    #[serde(default)]
    pub snapshots: usize,
    /// Its snapshots, backups and restores that have not ended, for people.
    #[serde(default)]
    pub jobs: Vec<String>,
    /// Its newest backup.
    #[serde(default)]
    pub last_backup: Option<LastBackup>,
    /// Failure of its last backup job; `null` if that has succeeded.
    #[serde(default)]
    pub backup_failure: Option<BackupFailure>,
    /// Time from which its next scheduled backup is due; `null` without a schedule that works.
    #[serde(default)]
    pub next_backup_at: Option<UnixMs>,
    /// Reason why its schedule makes no backups.
    #[serde(default)]
    pub backup_obstacle: Option<String>,
    /// Reason why its expired backups were not deleted.
    #[serde(default)]
    pub retention_failure: Option<BackupFailure>,
    /// The last scheduled verification of its backups.
    #[serde(default)]
    pub last_verification: Option<Verification>,
    /// Its volumes, also those that are being detached.
    #[serde(default)]
    pub volumes: Vec<VolumeView>,
    /// Number of replicas that it should have. One of its volumes may ask for more than its definition.
    #[serde(default)]
    pub replicas_wanted: u8,
    /// Its replicas.
    #[serde(default)]
    pub replicas: Vec<CopyView>,
    /// Its protection; `null` without `ha`.
    #[serde(default)]
    pub protection: Option<super::ProtectionView>,
    /// Its place in the private network; `null` in the user-mode network.
    #[serde(default)]
    pub network: Option<super::PrivateCardView>,
    /// Its cards in LANs.
    #[serde(default)]
    pub lans: Vec<super::LanCardView>,
    /// Node to which it is moving.
    #[serde(default)]
    pub moving_to: Option<blixard_core::NodeId>,
    /// True if its next start continues a saved guest.
    #[serde(default)]
    pub is_suspended: bool,
    /// True if its guest is paused, and continues by itself. Its phase is then `failed` or `stopped`.
    #[serde(default)]
    pub is_paused: bool,
    /// Next step for a user, if its disks are out of reach and another node has a copy.
    #[serde(default)]
    pub recovery: Option<String>,
    /// Result of the health check of a running container; `null` if its image has no check.
    #[serde(default)]
    pub health: Option<blixard_core::WorkloadHealth>,
    /// True if its guest runs without KVM.
    #[serde(default)]
    pub is_emulated: bool,
    /// True if its guest belongs in the private network, but runs in the user-mode network.
    #[serde(default)]
    pub lacks_private_network: bool,
    /// Code of its `reason`, if that tells why it does not start.
    #[serde(default)]
    pub reason_code: Option<blixard_core::ErrorCode>,
    /// Hardware address of its card outside of LANs; `null` from a node before release 0.4.0.
    #[serde(default)]
    pub mac: Option<String>,
    /// Settings that it has from policies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inherited: Vec<super::InheritedView>,
    /// Reason why its schedule makes no snapshots, or why its last one has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_obstacle: Option<String>,
    /// Snapshots and backups that its guest has as read-only disks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attachments: Vec<blixard_core::PointId>,
    /// Pool of its own disk.
    #[serde(default)]
    pub pool: super::DiskPoolView,
    /// Devices of its host that it lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<super::VmDeviceView>,
}

/// Result of applying the changes of a vm to its running guest, which then has its ports and its disk size.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct AdjustedView {
    /// Reason why the guest does not have the processors and memory of the vm; `null` if it has them.
    pub not_resized: Option<String>,
}

/// Request for a certificate that logs in to a guest.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogIn {
    /// Public key with which ssh logs in, as a line of `authorized_keys`. Its type must be `ecdsa-sha2-nistp256`.
    pub key: String,
}

/// Certificate that logs in to a guest as root.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct LoginView {
    /// The certificate, in the format of OpenSSH. It is valid for a day, through tunnels only.
    pub certificate: String,
}
