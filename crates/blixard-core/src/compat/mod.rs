//! Forms and names of earlier releases.

mod renamed;
pub(crate) mod vm_options;
