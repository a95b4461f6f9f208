//! Names of accelerators, machine types and CPU features that the decisions about hosts depend on.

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
