//! Virtual machines: what the user requested (definition and desired), the node (placement), and what that node reports
//! (observed).
//!
//! ```text
//!            CreateVm            PlaceVm(epoch 1)          ReportVm
//!  (nothing) --------> unplaced -----------------> placed ----------> observed: preparing, running, ...
//!                         |                           |  DeleteVm
//!                         | DeleteVm                  v
//!                         +--> (nothing)         deleting --ForgetVm (the node has removed every file)--> (nothing)
//! ```
#![allow(deprecated, reason = "this module defines a deprecated form")]

use std::collections::BTreeMap;
use std::fmt;
use std::mem::discriminant;
use std::net::IpAddr;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cluster::Resources;
use crate::document::ConfigFile;
use crate::names::{TEXT_PATTERN, name_in_project_type};
use crate::{ImageId, ImageName, NodeId, UnixMs, VmId};

name_in_project_type!(
    /// Name of a VM, which is also its guest's host name: lower-case letters, digits and `-`, at most 63. A dot and its
    /// project may follow.
    VmName,
    "a vm name",
    63
);

/// Transport protocol of a published port.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl Protocol {
    /// Returns its name in lower case.
    pub fn word(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

/// Port of the guest that is reachable at a port of its host (`--publish 8080:80/tcp`).
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, JsonSchema, Serialize, Deserialize,
)]
pub struct PublishedPort {
    /// Address of the host to listen on; without one, all of them.
    pub host_address: Option<IpAddr>,
    /// The host's port.
    #[schemars(range(min = 1))]
    pub host_port: u16,
    /// The guest's port.
    #[schemars(range(min = 1))]
    pub guest_port: u16,
    /// TCP or UDP.
    pub protocol: Protocol,
}

impl PublishedPort {
    /// Returns true if the two cannot both listen on one host: same port and protocol, and addresses that overlap.
    pub fn collides_with(&self, other: &Self) -> bool {
        let overlap = self
            .host_address
            .is_none_or(|address| address.is_unspecified())
            || other
                .host_address
                .is_none_or(|address| address.is_unspecified())
            || self.host_address == other.host_address;
        overlap && self.host_port == other.host_port && self.protocol == other.protocol
    }

    /// Parses a published port, and accepts the port 0.
    pub(crate) fn with_any_ports(text: &str) -> Option<Self> {
        let (ports, protocol) = match text.split_once('/') {
            None => (text, Protocol::Tcp),
            Some((ports, "tcp")) => (ports, Protocol::Tcp),
            Some((ports, "udp")) => (ports, Protocol::Udp),
            Some(_) => return None,
        };
        let (host, guest) = ports.rsplit_once(':')?;
        let (host_address, host) = match host.rsplit_once(':') {
            None => (None, host),
            Some((address, host)) => {
                let address = address
                    .strip_prefix('[')
                    .and_then(|a| a.strip_suffix(']'))
                    .unwrap_or(address);
                (Some(address.parse().ok()?), host)
            }
        };
        Some(Self {
            host_address,
            host_port: host.parse().ok()?,
            guest_port: guest.parse().ok()?,
            protocol,
        })
    }

    /// Returns the error for text that is no published port.
    pub(crate) fn refusal(text: &str) -> String {
        format!(
            "{text:?} is not a published port: expected [ADDRESS:]HOST_PORT:GUEST_PORT[/tcp|/udp]"
        )
    }
}

impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host_address {
            Some(IpAddr::V6(address)) => write!(f, "[{address}]:")?,
            Some(IpAddr::V4(address)) => write!(f, "{address}:")?,
            None => {}
        }
        write!(
            f,
            "{}:{}/{}",
            self.host_port,
            self.guest_port,
            self.protocol.word()
        )
    }
}

impl FromStr for PublishedPort {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let port =
            Self::with_any_ports(text).filter(|port| port.host_port != 0 && port.guest_port != 0);
        port.ok_or_else(|| Self::refusal(text))
    }
}

/// All input of cloud-init, in bytes: user data, ssh keys and the values of documents together.
pub const SEED_BYTES_MAX: usize = 64 << 10;
/// Public keys with ssh access to one VM.
pub const SSH_KEYS_MAX: usize = 64;

/// Input of cloud-init in the guest.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
pub struct Seed {
    /// The text of cloud-init's user-data.
    #[schemars(length(max = SEED_BYTES_MAX))]
    pub user_data: Option<String>,
    /// Public keys that may log in over ssh.
    #[schemars(length(max = SSH_KEYS_MAX), inner(regex(pattern = TEXT_PATTERN)))]
    pub ssh_keys: Vec<String>,
}

/// Strategy by which the scheduler chooses among the nodes that fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Strategy {
    /// The emptiest node.
    #[default]
    Spread,
    /// The fullest node that still fits.
    Pack,
}

/// Policy for a guest that ends without a request to stop it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    /// The guest stays down.
    Never,
    /// The guest is started again after a failure, at most `limit` times in a row.
    OnFailure {
        /// Restarts in a row before giving up.
        limit: u32,
    },
    /// The guest is started again, after a failure or a clean shutdown.
    Always,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self::OnFailure { limit: 5 }
    }
}

impl fmt::Display for RestartPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Always => f.write_str("always"),
            Self::Never => f.write_str("never"),
            Self::OnFailure { limit } => write!(f, "on-failure:{limit}"),
        }
    }
}

impl FromStr for RestartPolicy {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "always" => Ok(Self::Always),
            "never" => Ok(Self::Never),
            "on-failure" => Ok(Self::default()),
            text => {
                let limit = text
                    .strip_prefix("on-failure:")
                    .and_then(|limit| limit.parse().ok());
                match limit {
                    Some(limit) => Ok(Self::OnFailure { limit }),
                    None => Err("expected always, never, on-failure or on-failure:LIMIT, such as on-failure:3".into()),
                }
            }
        }
    }
}

/// Form of a VM in release 0.1.0, and in snapshots.
#[deprecated(since = "0.3.0", note = "use `VmDefinition`")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmSpec {
    /// Image of the VM, pinned by hash.
    pub image: ImageId,
    /// Name of the image when the VM was created, for people.
    pub image_name: ImageName,
    /// Virtual processors.
    pub vcpus: u32,
    /// Memory in MiB.
    pub memory_mib: u64,
    /// Size of the VM's own disk in MiB; 0 when the image has no disk and none was asked for.
    pub disk_mib: u64,
    /// Ports of the guest published on its host.
    pub publish: Vec<PublishedPort>,
    /// Input of cloud-init.
    pub seed: Seed,
    /// Labels that the node must have.
    pub require: BTreeMap<String, String>,
    /// Anti-affinity group. Vms of one group are placed on different nodes.
    pub anti_affinity: Option<String>,
    /// Strategy by which the scheduler chooses among the nodes that fit.
    pub strategy: Strategy,
    /// The only node it may run on, if pinned.
    pub node: Option<NodeId>,
    /// Policy for a guest that ends by itself.
    pub restart: RestartPolicy,
    /// Files that cloud-init writes, with values of documents.
    pub config_files: Vec<ConfigFile>,
    /// True if the VM boots before its node has the complete image. Without a value, this holds for large images.
    pub lazy: Option<bool>,
}

/// Size of an image, in bytes, from which a VM boots before the image is complete, unless the user chose otherwise. On
/// a link of 1 Gbit/s, such a VM would wait for more than two seconds, and a boot reads only a small part of the image.
pub const LAZY_BYTES_MIN: u64 = 256 << 20;

impl VmSpec {
    /// Returns the resources that the VM takes from its node's capacity.
    pub fn resources(&self) -> Resources {
        Resources {
            vcpus: u64::from(self.vcpus),
            memory_mib: self.memory_mib,
            disk_mib: self.disk_mib,
        }
    }
}

/// Desired power state of a vm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Power {
    /// It should run.
    On,
    /// It should not run.
    Off,
}

/// State that the user wants of a vm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct Desired {
    /// On or off.
    pub power: Power,
    /// Number of the run. Each start or restart that a user requests increases it. The node stops a guest of a lower
    /// run first.
    pub run: u64,
    /// Time that the guest gets to shut down before it is forced, in milliseconds; 0 forces it at once.
    pub stop_timeout_ms: u64,
    /// True if the vm and all its files are to be deleted.
    pub deleting: bool,
}

/// Assignment of a VM to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The node.
    pub node: NodeId,
    /// Number of the placement. Each new placement increases it. Reports and commands with a lower epoch are stale.
    pub epoch: u64,
}

/// Phase of a VM, as its node reports it. Users see a [`VmPhase`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The node fetches the image, makes the VM's disk or launches the guest.
    Preparing,
    /// The guest runs.
    Running,
    /// The guest was asked to shut down.
    Stopping,
    /// The guest does not run, as requested.
    Stopped {
        /// Description of how the guest ended; `None` if it never ran.
        reason: Option<String>,
    },
    /// The guest ended by itself, or could not be started.
    Failed {
        /// Cause of the failure.
        reason: String,
        /// True if the node will try again without a request of a user.
        retrying: bool,
    },
}

/// Condition of a guest whose hypervisor runs, but which does not seem to execute. Its run is not over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum GuestHalt {
    /// The guest continues by itself, for example when its node has a lease again.
    Paused,
    /// The guest needs a restart, for example after a panic.
    Failed,
}

/// Phase of a VM, as users see it. It follows from the whole state of the VM: see [`Vm::phase`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VmPhase {
    /// The VM is not placed on a node.
    Pending,
    /// The VM's node prepares the start, or has not reported yet.
    Preparing,
    /// The guest runs.
    Running,
    /// The guest was asked to shut down.
    Stopping,
    /// The guest does not run, as requested.
    Stopped,
    /// The guest ended by itself, or could not be started.
    Failed,
    /// The VM's node deletes the VM and all its files.
    Deleting,
}

impl VmPhase {
    /// All phases.
    pub const ALL: [Self; 7] = [
        Self::Pending,
        Self::Preparing,
        Self::Running,
        Self::Stopping,
        Self::Stopped,
        Self::Failed,
        Self::Deleting,
    ];

    /// Returns the phase in one word, as in the API, lists and metrics.
    pub fn word(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Preparing => "preparing",
            Self::Running => "running",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Deleting => "deleting",
        }
    }

    /// Returns the phase with this word, or `None` if there is none.
    pub fn from_word(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|phase| phase.word() == word)
    }
}

/// Report of a node on a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observed {
    /// Epoch of the placement that the report is about.
    pub epoch: u64,
    /// Run that the report is about.
    pub run: u64,
    /// Phase of the VM.
    pub phase: Phase,
    /// Time when the phase began, by the clock of the node.
    pub since: UnixMs,
    /// Restarts by the restart policy in this run.
    pub restarts: u32,
}

impl Observed {
    /// Returns true if both reports are about the same phase of the same start of the guest.
    pub(crate) fn is_same_phase_as(&self, other: &Self) -> bool {
        discriminant(&self.phase) == discriminant(&other.phase)
            && self.run == other.run
            && self.restarts == other.restarts
    }
}

/// A vm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vm {
    /// Its id.
    pub id: VmId,
    /// Its name, unique among the VMs of the cluster.
    pub name: VmName,
    /// The definition in the form of release 0.1.0. Only commands may change it.
    #[deprecated(
        since = "0.3.0",
        note = "use `State::definition`, `Vm::image` and `Vm::reserved`"
    )]
    pub spec: VmSpec,
    /// The state that the user wants.
    pub desired: Desired,
    /// The node of the VM, once the scheduler has decided.
    pub placement: Option<Placement>,
    /// Epoch of its last placement; 0 before the first.
    pub epoch: u64,
    /// Last report of its node, for the present placement.
    pub observed: Option<Observed>,
    /// Time when it was created.
    pub created_at: UnixMs,
}

impl Vm {
    /// Returns true if a guest may have written to the VM's present disk.
    pub(crate) fn has_been_started(&self) -> bool {
        self.placement.is_some() && self.desired.run > 0
    }

    /// Returns the phase that users see.
    pub fn phase(&self) -> VmPhase {
        match (&self.placement, &self.observed) {
            _ if self.desired.deleting => VmPhase::Deleting,
            (None, _) => VmPhase::Pending,
            (Some(_), None) => VmPhase::Preparing,
            (Some(_), Some(observed)) => match observed.phase {
                Phase::Preparing => VmPhase::Preparing,
                Phase::Running => VmPhase::Running,
                Phase::Stopping => VmPhase::Stopping,
                Phase::Stopped { .. } => VmPhase::Stopped,
                Phase::Failed { .. } => VmPhase::Failed,
            },
        }
    }
}
