//! Audit trail: the last requested writes, each with its client, time, object and outcome.
//!
//! It is part of the state, so every node has all of it, no node can change it alone, and it is bounded. Consequences
//! of a write are left out: the leader's decisions and the agents' reports come every few seconds and would evict the
//! users' writes. Rejected requests to join are also left out, because any key can send any number of them. No entry
//! contains a secret or the input of a guest, only names, ids and numbers.

use std::collections::VecDeque;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cluster::Actor;
use crate::vm::VmName;
use crate::{EndpointId, PointId, Rejection, TargetName, UnixMs};

/// Entries kept: days of user activity, and at most some 200 KiB of state.
pub const AUDIT_MAX: usize = 1000;
/// Length of an entry's object, in characters. A name in a rejected command may have any length.
pub(crate) const OBJECT_CHARS_MAX: usize = 160;
/// Time within which further sessions of a client with the same guest have no entry. Tools such as Ansible log in
/// many times a minute, and would evict all other entries.
const SESSION_MS: u64 = 10 * 60 * 1000;

/// Access to data that changes nothing in the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DataAccess {
    /// A client has read a disk or volume of this VM.
    ExportDisk(VmName),
    /// A client has got a certificate that logs in to this VM.
    Login(VmName),
    /// A client has opened the serial console of this VM.
    Console(VmName),
    /// A client has opened the screen of this VM.
    Screen(VmName),
    /// A client has read the key of this target.
    ExportKey(TargetName),
    /// A client has deleted a backup that belongs to no VM of the cluster. The name is the one in its manifest.
    DeleteBackup(TargetName, PointId, Option<VmName>),
}

impl fmt::Display for DataAccess {
    /// Writes the object of its entry.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ExportDisk(vm) => write!(f, "export disk vm={vm}"),
            Self::Login(vm) => write!(f, "login vm={vm}"),
            Self::Console(vm) => write!(f, "console vm={vm}"),
            Self::Screen(vm) => write!(f, "screen vm={vm}"),
            Self::ExportKey(target) => write!(f, "export key target={target}"),
            Self::DeleteBackup(target, id, vm) => {
                write!(f, "delete backup {id} target={target}")?;
                vm.iter().try_for_each(|vm| write!(f, " vm={vm}"))
            }
        }
    }
}

/// Operation that a client or node requested.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, JsonSchema, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "Deed")]
pub enum AuditOperation {
    /// Create the cluster.
    FoundCluster,
    /// Change the settings of the cluster, or of a vm.
    ChangeSettings,
    /// Create a join token.
    CreateToken,
    /// Revoke a join token.
    RevokeToken,
    /// Admit a node.
    AdmitNode,
    /// Remove a node.
    RemoveNode,
    /// Grant access or another role to a client.
    GrantClient,
    /// Revoke the access of a client.
    RevokeClient,
    /// Add an image.
    AddImage,
    /// Delete an image.
    DeleteImage,
    /// Create a vm.
    CreateVm,
    /// Start a vm.
    StartVm,
    /// Stop a vm.
    StopVm,
    /// Restart a vm.
    RestartVm,
    /// Delete a vm.
    DeleteVm,
    /// Fetch an image to a node.
    FetchImage,
    /// Pause the transfer of an image to a node.
    PauseTransfer,
    /// Resume a paused transfer.
    ResumeTransfer,
    /// Cancel a transfer that a user requested.
    CancelTransfer,
    /// Set the limits of a node's transfers.
    LimitTransfers,
    /// Pin an image on a node.
    PinImage,
    /// Unpin an image on a node.
    UnpinImage,
    /// Share something with the holders of a ticket.
    CreateShare,
    /// Stop such a share.
    StopShare,
    /// Share a document with another cluster.
    ShareDocument,
    /// Stop sharing a document.
    UnshareDocument,
    /// Join a document of another cluster, or follow its catalog.
    JoinDocument,
    /// Leave such a document.
    LeaveDocument,
    /// Publish an image.
    PublishImage,
    /// Withdraw a published image.
    WithdrawImage,
    /// Transfer the leadership to another node.
    TransferLeader,
    /// Continue the cluster without the majority of its voters.
    RecoverCluster,
}

impl AuditOperation {
    /// Returns true if one node performs the operation alone and records it afterwards.
    pub fn is_of_one_node(self) -> bool {
        matches!(
            self,
            Self::FetchImage
                | Self::PauseTransfer
                | Self::ResumeTransfer
                | Self::CancelTransfer
                | Self::LimitTransfers
                | Self::PinImage
                | Self::UnpinImage
                | Self::CreateShare
                | Self::StopShare
                | Self::ShareDocument
                | Self::UnshareDocument
                | Self::JoinDocument
                | Self::LeaveDocument
                | Self::PublishImage
                | Self::WithdrawImage
                | Self::TransferLeader
        )
    }
}

impl fmt::Display for AuditOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FoundCluster => "found cluster",
            Self::ChangeSettings => "change settings",
            Self::CreateToken => "create token",
            Self::RevokeToken => "revoke token",
            Self::AdmitNode => "admit node",
            Self::RemoveNode => "remove node",
            Self::GrantClient => "grant client",
            Self::RevokeClient => "revoke client",
            Self::AddImage => "add image",
            Self::DeleteImage => "delete image",
            Self::CreateVm => "create vm",
            Self::StartVm => "start vm",
            Self::StopVm => "stop vm",
            Self::RestartVm => "restart vm",
            Self::DeleteVm => "delete vm",
            Self::FetchImage => "fetch image",
            Self::PauseTransfer => "pause transfer",
            Self::ResumeTransfer => "resume transfer",
            Self::CancelTransfer => "cancel transfer",
            Self::LimitTransfers => "limit transfers",
            Self::PinImage => "pin image",
            Self::UnpinImage => "unpin image",
            Self::CreateShare => "create share",
            Self::StopShare => "stop share",
            Self::ShareDocument => "share document",
            Self::UnshareDocument => "unshare document",
            Self::JoinDocument => "join document",
            Self::LeaveDocument => "leave document",
            Self::PublishImage => "publish image",
            Self::WithdrawImage => "withdraw image",
            Self::TransferLeader => "transfer leader",
            Self::RecoverCluster => "recover cluster",
        })
    }
}

/// Entry of the audit trail.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// Number of the entry. It is one more than that of the entry before, so that a gap is visible.
    pub number: u64,
    /// Time when the node accepted the request, by that node's clock.
    pub at: UnixMs,
    /// Actor that requested the operation.
    pub by: Actor,
    /// Name that the client had at that time.
    pub client_name: Option<String>,
    /// Requested operation.
    pub deed: AuditOperation,
    /// Object of the operation: a name or an id, with the arguments that tell this write from similar ones.
    pub object: String,
    /// Reason for the rejection, if the command was rejected.
    pub rejection: Option<Rejection>,
}

impl AuditEntry {
    /// Returns the name of what was requested, such as `rename vm`. Several kinds of request share the operation
    /// [`AuditOperation::ChangeSettings`], because older releases cannot decode a new variant. The first words of
    /// `object` tell these kinds apart.
    pub fn action(&self) -> String {
        let words: Vec<&str> = self.object.split(' ').collect();
        let action = match words[..] {
            _ if self.deed != AuditOperation::ChangeSettings => None,
            [vm, name] if vm.starts_with("vm=") && name.starts_with("name=") => Some("rename vm"),
            [vm, ..] if vm.starts_with("vm=") => Some("change vm"),
            [recipient, "added", ..] if recipient.starts_with("recipient=") => {
                Some("add recipient")
            }
            [recipient, "removed"] if recipient.starts_with("recipient=") => {
                Some("remove recipient")
            }
            ["import", "vm", ..] => Some("import vm"),
            ["logins", ..] => Some("rotate logins"),
            [target, "added"] if target.starts_with("target=") => Some("add target"),
            [target, "removed"] if target.starts_with("target=") => Some("remove target"),
            [target, ..] if target.starts_with("target=") => Some("limit target"),
            ["snapshot", ..] => Some("create snapshot"),
            ["backup", ..] => Some("create backup"),
            ["delete", "snapshot", ..] => Some("delete snapshot"),
            ["delete", "backup", ..] => Some("delete backup"),
            ["volume", ..] => Some("define volume"),
            ["delete", "volume", ..] => Some("delete volume"),
            ["network", ..] => Some("define network"),
            ["delete", "network", ..] => Some("delete network"),
            ["project", ..] => Some("define project"),
            ["delete", "project", ..] => Some("delete project"),
            ["sso", ..] => Some("set sign-on"),
            ["rule", ..] => Some("add rule"),
            ["delete", "rule", ..] => Some("delete rule"),
            ["sign-in", ..] => Some("sign in"),
            ["connect", ..] => Some("join network"),
            ["failover", ..] => Some("fail over"),
            ["migrate", ..] => Some("migrate vm"),
            ["rebalance", ..] => Some("rebalance"),
            ["detach", ..] => Some("detach volume"),
            ["cancel", "operation", ..] => Some("cancel operation"),
            ["cancel", "jobs", ..] => Some("cancel jobs"),
            ["cancel", ..] => Some("cancel move"),
            ["suspend", ..] => Some("suspend vm"),
            ["cordon", ..] => Some("cordon node"),
            ["drain", ..] => Some("drain node"),
            ["uncordon", ..] => Some("uncordon node"),
            ["trash", "restore", ..] => Some("restore from trash"),
            ["trash", "empty", ..] => Some("empty trash"),
            ["restore", ..] => Some("restore vm"),
            ["verify", ..] => Some("verify backups"),
            ["export", "disk", ..] => Some("export disk"),
            ["export", "key", ..] => Some("export key"),
            ["login", ..] => Some("log in"),
            ["console", ..] => Some("open console"),
            ["screen", ..] => Some("open screen"),
            _ => None,
        };
        action.map_or_else(|| self.deed.to_string(), str::to_owned)
    }
}

/// The audit trail.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Audit {
    /// Number of all writes so far, including those no longer kept.
    pub count: u64,
    /// The last writes, oldest first.
    pub entries: VecDeque<AuditEntry>,
}

impl Audit {
    /// Returns true if an access is a session with a guest, and a recent entry has the same session.
    pub fn has_session(&self, client: EndpointId, access: &DataAccess, now: UnixMs) -> bool {
        use DataAccess::{Console, Login, Screen};
        if !matches!(access, Login(_) | Console(_) | Screen(_)) {
            return false;
        }
        let object = access.to_string();
        let entries = self.entries.iter().rev();
        entries
            .take_while(|entry| entry.at.0.abs_diff(now.0) < SESSION_MS)
            .any(|entry| entry.by == Actor::Client(client) && entry.object == object)
    }

    /// Returns the entries after a number, at most the last `max` of them.
    pub fn after(&self, number: u64, max: usize) -> impl Iterator<Item = &AuditEntry> {
        let fresh = self
            .entries
            .iter()
            .rev()
            .take(max)
            .take_while(|entry| entry.number > number)
            .count();
        self.entries.iter().skip(self.entries.len() - fresh)
    }
}
