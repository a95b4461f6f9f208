//! Runs virtual machines on this host.
//!
//! This crate owns the hypervisor processes of a host and the folders of their vms. It also reports facts about the
//! host: its sizes, its accelerator, and whether a file can be booted. All calls block. The crate has no async runtime
//! and connects to nothing but its own guests. It knows nothing of clusters, image catalogs or placements; `epoch` and `run` are
//! numbers that only rise. It never starts a vm by itself: a run that has ended stays ended until the caller launches
//! the next one.
//!
//! The node's agent calls this crate:
//!
//! - [`start`](control::RunControl::start), [`stop`](control::RunControl::stop), [`kill`](control::RunControl::kill) and [`remove`](control::RunControl::remove) change vms.
//! - [`settle`](control::RunControl::settle) switches a guest from the image server to the image file, once the file is complete.
//! - [`read_point`](control::DiskControl::read_point) and [`restore_point`](control::DiskControl::restore_point) copy and replace a VM's disks.
//! - [`enforce_lease`](control::RunControl::enforce_lease) lets a guest execute only while a [`PermitFile`] allows it.
//! - [`migrator`](control::GuestControl::migrator) moves a running guest to another host, or into a file.
//! - Volumes and replicas have folders of their own: see [`Place`].
//! - [`list`](control::RunControl::list) returns the state of all vms, and [`wait_change`](control::RunControl::wait_change) blocks until it may
//!   have changed.
//!
//! A driver needs no shutdown. Its vms keep running after it is dropped, and the next driver on the same root folder
//! finds them.
//!
//! # Processes
//!
//! ```text
//! node ──launch──> guard ──owns──> qemu          the guard has a session of its own and outlives the node
//!   │                │  └─ two monitors and the serial console: private socket pairs
//!   ├─ control.sock ─┤     one JSON request per line: stop, kill, settle, enforce, release, hold, suspend
//!   ├─ console.sock ─┘     raw bytes, several viewers
//!   ├─ events.sock ──> qemu                      announces the next write of an idle guest with replicas
//!   └─ monitor.sock, agent.sock ──> qemu         tunnels and live changes; the agent in the guest
//! ```
//!
//! A guard is this same program started again (see [`guard::run`]). If it dies, the kernel kills its hypervisor, so no
//! guest runs without a guard. When the node runs as root, each hypervisor gets a user of its own and no capabilities.
//! The guard opens the guest's files and passes the descriptors to the hypervisor, so that this user needs no access to
//! any file. Under systemd the node's unit needs `KillMode=process`, or guards end with the node.
//!
//! # The folder of a vm
//!
//! `<root>/<vm id>/`, open to its owner only:
//!
//! | file | written by | holds |
//! |---|---|---|
//! | `spec.json` | driver | the last [`Launch`], in the format of release 0.1.0 |
//! | `machine.json` | driver | the machine record: the exact virtual hardware of the run |
//! | `plan.json` | driver | the guard's instructions: program, arguments, files, control group |
//! | `guard.json` | guard | process ids with start times (to detect reused ids), state, and missing confinement with its reason |
//! | `exit.json` | guard, or driver if the guard could not | exit reason of the run |
//! | `halt.json` | guard | the reason why the guest does not execute although its hypervisor runs, or `null` |
//! | `disk.qcow2` | driver, then the guest | the vm's own disk, on top of the read-only base; in a pool, a link to it |
//! | `disk.made` | driver | nothing; it shows that a missing disk was lost, and must not be created |
//! | `seed.img` | driver | cloud-init's NoCloud seed |
//! | `console-<position>.log` | guard | the console log, two files of 2 MiB at most |
//! | `control.sock`, `console.sock`, `writes.sock` | guard | its listening sockets |
//! | `monitor.sock`, `agent.sock`, `events.sock` | guard | listening sockets that it passes to the hypervisor |
//! | `uefi-vars.fd` | driver, then the guest | variables of the UEFI firmware |
//! | `tpm-state` | guard | the state of the TPM; `tpm/` has the working copy of a run |
//! | `point`, `point.sock`, `frozen` | driver | nothing; they exist while a point is read, and while the guest may be frozen for it |
//! | `departure`, `arrival` | driver | nothing, or the id of the move; they exist while the guest moves |
//! | `memory.img`, `saved.json` | guard | memory and description of a suspended guest |
//! | `restored.qcow2` | driver | the disk that a restore is writing |
//! | `mirror.json` | driver | the disk that QEMU copies to another pool; `disk_move.rs` names its files |
//! | `usb` | driver | nothing; it exists while the guest may have a USB device of the host |
//! | `lock` | guard | a file lock held while the guard lives: a vm never has two guards |
//! | `guard.stderr` | guard | the first messages of QEMU and swtpm, and a panic of the guard |
//!
//! The other records name their epoch and run and are replaced atomically; a record of another run is ignored. So the state of
//! a vm follows from its files and from the processes that they name, even after an interruption at any point:
//!
//! ```text
//! spec only ───────────────────────────────> Exited: launch failed (it was interrupted)
//! spec + guard alive, not ready ───────────> Starting
//! spec + guard alive, ready ───────────────> Running
//! spec + exit ─────────────────────────────> Exited: as recorded
//! spec + guard dead, no exit, same boot ───> Exited: the guard died
//! spec + guard dead, no exit, other boot ──> Exited: the host was restarted
//! disk without spec ───────────────────────> Damaged: the record was lost
//! any record that cannot be read ──────────> Damaged; other vms are not affected
//! ```
//!
//! The root folder itself holds two caches: `host.json` with the probed accelerator and clock of the host, and
//! `qemu.json` with the features of its QEMU.

#[cfg(not(all(
    target_os = "linux",
    any(target_arch = "x86_64", target_arch = "aarch64")
)))]
compile_error!(
    "a node needs Linux on x86-64 or ARM64; `--no-default-features` builds Blixard as a client"
);

#[doc(hidden)]
pub mod apparmor;
mod attached;
#[doc(hidden)]
pub mod bridge;
mod confinement;
#[doc(hidden)]
pub mod decoders;
#[doc(hidden)]
pub mod devices;
mod disk_move;
mod driver;
mod exit;
mod fake;
mod folder;
pub mod guard;
mod guest;
mod hardware;
mod host;
mod identity;
mod launch;
mod launch_check;
mod log;
mod migration;
mod nbd;
mod observe;
mod observed;
#[doc(hidden)]
pub mod passthrough;
mod permit;
mod point;
#[doc(hidden)]
pub mod pools;
mod process;
mod qemu;
mod qmp;
mod released;
mod released_driver;
mod restore;
mod root;
#[doc(hidden)]
pub mod router;
mod seed;
mod sessions;
mod spec;
#[doc(hidden)]
pub mod stamp_file;
mod tpm;
mod workload;
#[doc(hidden)]
pub mod write_log;

#[doc(hidden)]
pub use attached::{ServedDisk, ServedDisks};
pub use blixard_disks::{
    BootNeeds, DiskFacts, ForeignCard, ForeignDisk, ForeignFiles, ForeignVm, InspectError,
    KernelFormat, flatten, inspect_boot, inspect_disk, inspect_kernel, kernel_architecture,
    raw_image, unpack_disk,
};
pub use driver::migrator::Migrator;
pub use driver::{
    Capabilities, ConsoleError, GuestError, LaunchError, ListError, LogError, RemoveError,
    SettleError, StopError, VmDriver,
};
pub use fake::{FakeDriver, FakeScript};
pub use guest::{GuestFacts, TunnelEnd};
pub use hardware::{DiskLimits, LaunchHardware};
pub use host::watchdog::{Watchdog, is_shutting_down};
pub use host::{
    HostFacts, limits_advice, probe, probe_kvm, probe_limits, restore_limits, stop_guests_with_host,
};
pub use launch::{Disk, Kernel, Lan, Launch, NetworkCard, Volume};
pub use log::{LOG_FILE_BYTES_MAX, LogChunk, LogPosition, LogSpan};
pub use migration::{Departure, GuestDescription};
pub use observed::{
    Accelerator, Confinement, ExitReason, Halt, Limits, ObservedVm, Privileges, Running, VmState,
};
pub use permit::{LeaseTerms, PermitFile, boot_time_ms};
pub use point::{
    CHUNK_BYTES, FirmwareFile, FirmwareFiles, GuestActivity, Piece, Place, StoredDisk, Tracking,
};
pub use process::reexec;
pub use qemu::{AcceleratorChoice, QemuDriver, QemuOptions};
pub use restore::REPLACED_PREFIX;
pub use root::image_below;
pub use spec::{
    BaseDisk, CMDLINE_BYTES_MAX, DISK_BYTES_MAX, DiskFormat, LAZY_SOCKET, LazyBase, MEMORY_MIB_MIN,
    PORTS_MAX, PortForward, Protocol, SEED_FILES_BYTES_MAX, SSH_KEYS_BYTES_MAX, Seed, SeedFile,
    SpecError, USER_DATA_BYTES_MAX, VCPUS_MAX, VM_ID_CHARS_MAX, is_vm_id,
};
pub use workload::Workload;

/// The parts of a [`VmDriver`]. They stay out of the root, whose [`Driver`] has methods of the same names.
pub mod control {
    #[doc(hidden)]
    pub use crate::disk_move::DiskMove;
    pub use crate::driver::{DiskControl, GuestControl, RunControl};
}

// Items of earlier releases.
#[allow(deprecated)]
pub use {
    released::{Boot, Equipment, LaunchSpec},
    released_driver::Driver,
};

// Name of release 0.1.0.
#[doc(hidden)]
pub use process::reexec as start_again;
