//! State of a vm as a driver observes it, as opposed to the state that was requested.

use std::fmt;

use serde::{Deserialize, Serialize};

/// State of one vm that has a folder on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedVm {
    /// The vm's id.
    pub vm: String,
    /// Name that users gave the vm; empty when its record cannot be read.
    pub name: String,
    /// Epoch (placement) of its last launch.
    pub epoch: u64,
    /// Run number within that epoch.
    pub run: u64,
    /// Number of restarts of that run, as given at the launch.
    pub restarts: u32,
    /// Exit reason of the previous run; only displayed.
    pub last_exit: Option<ExitReason>,
    /// Current state.
    pub state: VmState,
}

/// State of a vm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "state")]
pub enum VmState {
    /// A launch is in progress; its outcome is not known yet.
    Starting,
    /// The hypervisor runs.
    Running(Running),
    /// The run has ended.
    Exited {
        /// Exit reason.
        reason: ExitReason,
        /// Time of the end, in milliseconds since 1970.
        at_ms: u64,
        /// Duration of the run, in milliseconds.
        ran_ms: u64,
    },
    /// A record in the vm's folder cannot be read, so nothing else about the vm is known.
    Damaged {
        /// Name of the record, and the problem with it.
        detail: String,
    },
}

/// State of a vm that runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    /// Process id of the hypervisor; 0 for the fake driver, which has no process.
    pub pid: u32,
    /// Start time of the hypervisor, in milliseconds since 1970.
    pub since_ms: u64,
    /// True after a stop request, until the guest has ended.
    pub stopping: bool,
    /// True while the guest reads its base from the server of a [`LazyBase`](crate::LazyBase).
    #[serde(default)]
    pub lazy: bool,
    /// Accelerator that executes the guest's instructions.
    pub accelerator: Accelerator,
    /// Confinement of the hypervisor process.
    pub confinement: Confinement,
}

/// Condition of a guest that does not execute, although its hypervisor runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Halt {
    /// Cause, for people.
    pub reason: String,
    /// True if the guest continues by itself once the cause is gone.
    pub is_temporary: bool,
}

/// Accelerator that executes a guest's instructions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Accelerator {
    /// Hardware virtualization through /dev/kvm.
    Kvm,
    /// QEMU's translator. It works on every host and is many times slower.
    Tcg,
    /// No execution at all: the fake driver.
    Fake,
}

impl fmt::Display for Accelerator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Accelerator::Kvm => "kvm",
            Accelerator::Tcg => "tcg",
            Accelerator::Fake => "fake",
        })
    }
}

/// Confinement of a hypervisor process, as the kernel reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confinement {
    /// Privileges of the process; `None` for the fake driver, which has no process.
    pub privileges: Option<Privileges>,
    /// Reason why the hypervisor shares the node's user, if it does.
    pub shared_user: Option<String>,
    /// Resource limits of the process; `None` if it is not limited.
    pub limits: Option<Limits>,
    /// Reason why there are no limits, if there are none.
    pub unlimited: Option<String>,
}

/// Privileges of a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Privileges {
    /// User id.
    pub user: u32,
    /// Group id.
    pub group: u32,
    /// Ids of its supplementary groups.
    pub groups: Vec<u32>,
    /// Names of its capabilities, such as `net_bind_service`.
    pub capabilities: Vec<String>,
    /// True when the process cannot gain privileges by executing another program (`no_new_privs`).
    pub no_new_privileges: bool,
    /// True when a seccomp filter blocks the system calls that it does not need.
    pub system_call_filter: bool,
}

/// Resource limits of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Memory in MiB, for the guest and its hypervisor together.
    pub memory_mib: u64,
    /// Number of processors.
    pub processors: u64,
}

/// Reason why a run ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "reason")]
pub enum ExitReason {
    /// The guest powered itself off without a stop request.
    GuestShutdown,
    /// The guest requested a reset. Each boot is a run of its own, so the run ends, and another may follow.
    GuestRebooted,
    /// The guest powered itself off after a stop request.
    Stopped,
    /// The guest did not end in time after a stop request and was forced off.
    Forced {
        /// Timeout of the stop request, in milliseconds.
        timeout_ms: u64,
    },
    /// A kill request ended the run.
    Killed,
    /// A signal that the guard did not send ended the hypervisor.
    Signal {
        /// Signal number.
        signal: i32,
    },
    /// The hypervisor exited by itself.
    Code {
        /// Exit code.
        code: i32,
        /// End of its standard error output.
        stderr: String,
    },
    /// The guard ended without an exit record, which also ended the hypervisor.
    GuardDied,
    /// The host was restarted while the vm ran.
    HostRestarted,
    /// The run never started.
    LaunchFailed {
        /// Reason for the failure.
        detail: String,
    },
    /// The guest panicked, kept resetting, reported the failure of its container, or was stopped by an error of the hypervisor.
    GuestFailed {
        /// Description of the failure.
        detail: String,
    },
}

impl ExitReason {
    /// Returns true when the guest or a caller requested the end. The `on-failure` restart policy does not restart
    /// after such an end.
    pub fn is_intended(&self) -> bool {
        matches!(
            self,
            ExitReason::GuestShutdown
                | ExitReason::Stopped
                | ExitReason::Forced { .. }
                | ExitReason::Killed
        )
    }
}

impl fmt::Display for ExitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExitReason::GuestShutdown => f.write_str("the guest shut down"),
            ExitReason::GuestRebooted => f.write_str("the guest rebooted"),
            ExitReason::Stopped => f.write_str("stopped on request"),
            ExitReason::Forced { timeout_ms } => {
                write!(
                    f,
                    "forced off: the guest did not shut down within {timeout_ms} ms"
                )
            }
            ExitReason::Killed => f.write_str("killed on request"),
            ExitReason::Signal { signal } => {
                write!(f, "the hypervisor was ended by signal {signal}")
            }
            ExitReason::Code { code, stderr } if stderr.is_empty() => {
                write!(f, "the hypervisor exited with code {code}")
            }
            ExitReason::Code { code, stderr } => {
                write!(f, "the hypervisor exited with code {code}: {stderr}")
            }
            ExitReason::GuardDied => f.write_str("the guard died"),
            ExitReason::HostRestarted => f.write_str("the host was restarted"),
            ExitReason::LaunchFailed { detail } => write!(f, "the launch failed: {detail}"),
            ExitReason::GuestFailed { detail } => f.write_str(detail),
        }
    }
}
