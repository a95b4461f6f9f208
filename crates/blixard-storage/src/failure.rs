//! Errors of the work on disks. The kind of an error says whether another attempt may succeed.

use std::io;

use blixard_hypervisor::GuestError;

/// Converts an error of the driver.
pub fn driver_error(error: GuestError) -> io::Error {
    match error {
        GuestError::Failed(error) => error,
        GuestError::NeedsRestart(reason) => io::Error::new(
            io::ErrorKind::Unsupported,
            format!("{reason}: restart the VM once"),
        ),
        GuestError::Unsupported => io::Error::new(io::ErrorKind::Unsupported, error),
        _ => io::Error::other("the guest started or ended meanwhile"),
    }
}

/// Returns false for an error that each further attempt would have too.
pub(crate) fn is_transient(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, InvalidInput, StorageFull, Unsupported};
    !matches!(
        error.kind(),
        InvalidData | InvalidInput | StorageFull | Unsupported
    )
}
