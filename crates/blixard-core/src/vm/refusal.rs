//! Reasons to refuse a command about a VM in its present state.

use serde::{Deserialize, Serialize};

use super::record::VmName;
use crate::explanation::Explanation;
use crate::{ErrorCode, NodeId, text};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum VmRefusal {
    NodeChanged {
        vm: VmName,
    },
    Diskless {
        vm: VmName,
    },
    AwaitsFailover {
        vm: VmName,
    },
    NotStopped {
        vm: VmName,
    },
    IsMoving {
        vm: VmName,
        node: NodeId,
    },
    IsSuspended {
        vm: VmName,
    },
    UnknownRun {
        reported: u64,
        vm: VmName,
        desired: u64,
    },
    NotBeingDeleted {
        vm: VmName,
    },
    VariableNameHasEqualsSign,
    ZeroByte,
    EntrypointNeedsCommand,
    InvalidUser {
        user: String,
    },
    MountIsReserved {
        volume: String,
        path: String,
    },
    MountedTwice {
        path: String,
    },
    FolderIsRelative {
        path: String,
    },
    PolicyGivesNothing {
        policy: String,
    },
    KeepsTooManySnapshots {
        max: usize,
        schedule: String,
    },
    SecureBootNeedsUefi,
    TpmNeedsDisk,
    HugePagesNeedEvenMemory,
    NvmeCannotSuspend,
    DeviceCannotSuspend,
    IopsAreZero,
    BandwidthOutOfRange,
    LosslessNeedsHa,
    LosslessWithNvme,
    LosslessWithTpm,
    LosslessOnOldHost {
        node: NodeId,
        reason: String,
    },
    InvalidSetting {
        value: String,
        expected: String,
    },
    InvalidShare,
    CannotMount {
        path: String,
    },
    ReadOnlyWithoutMount {
        path: String,
    },
}

impl VmRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::NodeChanged { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} has moved to another host in the meantime"),
            )
            .with_hint("repeat the command"),
            Self::Diskless { vm } => {
                Explanation::new(ErrorCode::Conflict, format!("VM {vm} has no disk"))
                    .with_hint(format!("`blixard vm set {vm} --disk SIZE` adds a disk"))
            }
            Self::AwaitsFailover { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} waits for a failover to its replica"),
            )
            .with_hint(format!(
                "`blixard vm recover {vm}` lets the VM continue from a copy"
            )),
            Self::NotStopped { vm } => {
                Explanation::new(ErrorCode::Conflict, format!("VM {vm} is not stopped"))
                    .then(format!("run `blixard vm stop {vm}` first"))
            }
            Self::IsMoving { vm, node } => Explanation::new(
                ErrorCode::Conflict,
                text!("VM {vm} is moving to {node}", node),
            )
            .then(format!("wait, or run `blixard vm migrate {vm} --cancel`")),
            Self::IsSuspended { vm } => {
                Explanation::new(ErrorCode::Conflict, format!("VM {vm} is suspended")).then(
                    format!(
                        "run `blixard vm resume {vm}`, or `blixard vm stop {vm}` to discard its \
                     memory"
                    ),
                )
            }
            Self::UnknownRun {
                reported,
                vm,
                desired,
            } => Explanation::malformed(format!(
                "run {reported} of vm {vm} was reported, and run {desired} is the last"
            )),
            Self::NotBeingDeleted { vm } => {
                Explanation::malformed(format!("VM {vm} is not being deleted"))
            }
            Self::VariableNameHasEqualsSign => {
                Explanation::invalid("the name of a variable cannot have `=`")
                    .with_hint("write a variable as NAME=VALUE")
            }
            Self::ZeroByte => {
                Explanation::invalid("a variable or an argument cannot have a zero byte")
                    .with_hint("remove that byte")
            }
            Self::EntrypointNeedsCommand => {
                Explanation::invalid("an empty entry point needs a command")
                    .then("add one after `--`")
            }
            Self::InvalidUser { user } => {
                Explanation::invalid(format!("{user:.40?} is not a user"))
                    .then("give its number, as in 1000 or 1000:1000")
            }
            Self::MountIsReserved { volume, path } => {
                Explanation::invalid(format!("volume {volume} cannot be mounted at {path}"))
                    .then("choose a folder such as /data")
            }
            Self::InvalidSetting { value, expected } => {
                Explanation::invalid(format!("{value:?} is not {expected}")).then("correct the setting")
            }
            Self::InvalidShare => Explanation::invalid("the source of a share has an unknown form")
                .then("write SERVER:/EXPORT for NFS, or //SERVER/SHARE for CIFS, with a name or an IPv4 address"),
            Self::CannotMount { path } => {
                Explanation::invalid(format!("{path} belongs to the system, or has another mount"))
                    .then("choose another folder")
            }
            Self::ReadOnlyWithoutMount { path } => {
                Explanation::invalid(format!("{path} cannot be read-only: no volume or share is mounted there")).then("mount one, or remove the folder from read_only")
            }
            Self::MountedTwice { path } => {
                Explanation::invalid(format!("two volumes are mounted at {path}"))
                    .then("choose another folder")
            }
            Self::FolderIsRelative { path } => {
                Explanation::invalid(format!("the folder {path} must begin with /"))
                    .with_hint("give an absolute path, such as /data")
            }
            Self::PolicyGivesNothing { policy } => {
                Explanation::invalid(format!("policy {policy} gives nothing"))
                    .then("add --ha, --replicas, --backup or --snapshots")
            }
            Self::KeepsTooManySnapshots { max, schedule } => Explanation::invalid(format!(
                "a schedule keeps at most {max} snapshots, and {schedule} keeps more"
            ))
            .then("choose one like hourly:24h,7d"),
            Self::LosslessNeedsHa => {
                Explanation::invalid("--rpo 0 needs HA, whose lease decides which host may go on")
                    .then("add --ha, or choose an RPO such as 30s")
            }
            Self::LosslessWithNvme => Explanation::invalid(
                "with --rpo 0, a guest with NVMe disks would get I/O errors during a network outage",
            )
            .then("choose another --disk-bus, or an RPO such as 1s"),
            Self::LosslessWithTpm => Explanation::invalid(
                "with --rpo 0, the state of the TPM could be older than the disks after a failover",
            )
            .then("remove the TPM, or choose an RPO such as 1s"),
            Self::LosslessOnOldHost { node, reason } => Explanation::new(
                ErrorCode::Conflict,
                text!("{node} cannot keep an RPO of 0, because {reason}", node),
            )
            .then("migrate the VM to another host first, or choose an RPO such as 1s"),
            Self::SecureBootNeedsUefi => Explanation::invalid("Secure Boot needs UEFI")
                .then("add --firmware uefi, or --secure-boot=off"),
            Self::TpmNeedsDisk => {
                Explanation::invalid("the state of a TPM is kept with the VM's disk")
                    .then("add --disk")
            }
            Self::HugePagesNeedEvenMemory => Explanation::invalid("huge pages have 2 MiB")
                .then("choose an even number of MiB of memory"),
            Self::NvmeCannotSuspend => {
                Explanation::invalid("QEMU cannot suspend a guest with NVMe")
                    .then("choose another --disk-bus, or --on-host-shutdown shutdown")
            }
            Self::DeviceCannotSuspend => {
                Explanation::invalid("a guest with a device of its host cannot be suspended")
                    .then("choose --on-host-shutdown shutdown")
            }
            Self::IopsAreZero => {
                Explanation::invalid("a limit of 0 operations would stop the guest")
                    .then("choose at least 1")
            }
            Self::BandwidthOutOfRange => {
                Explanation::invalid("this limit of the disks' bandwidth is not possible")
                    .then("choose 1M to 1T")
            }
        }
    }
}
