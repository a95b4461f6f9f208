//! Decisions that depend on what hosts can do. `abilities.rs` has their records.
//!
//! A node tries its abilities, and reports them in its [`Hypervisor`](crate::Hypervisor). Placements, replicas, failovers
//! and moves all decide by `State::check_host`.
//!
//! ```text
//! architectures.rs   finds the architectures of images and nodes
//! check.rs           says whether a VM can run on a host, and how well
//! shared.rs          chooses the machine type and the CPU that all hosts have
//! live.rs            adds what a running guest needs to continue on a host
//! ```

pub(super) const KVM: &str = "kvm";
pub(super) const TCG: &str = "tcg";
pub(super) const MICROVM: &str = "microvm";
/// Processor features that QEMU has learned to emulate since 5.2, and whose names that version knows. A guest that uses
/// one crashes on a QEMU without it.
pub(super) const LATE_EMULATED: [&str; 13] = [
    "3dnowprefetch",
    "avx",
    "avx2",
    "f16c",
    "fma",
    "fsrm",
    "rdpid",
    "rdseed",
    "sha-ni",
    "umip",
    "vaes",
    "wbnoinvd",
    "x2apic",
];
