//! Decoders for untrusted files, collected here for fuzzing. Each returns an error message when it rejects the input.

use std::io::Cursor;

use crate::qcow2::Flaw;
use crate::{boot, inspect, kernel};

fn message(flaw: Flaw) -> String {
    match flaw {
        Flaw::Refused(reason) => reason,
        Flaw::Read(error) => error.to_string(),
    }
}

/// Decodes a disk image, qcow2 or raw.
pub fn disk(bytes: &[u8]) -> Result<Vec<u8>, String> {
    boot::decode(bytes);
    inspect::inspect_content(&mut Cursor::new(bytes), bytes.len() as u64)
        .map(|_| vec![])
        .map_err(message)
}

/// Decodes the description of another hypervisor's VM.
pub fn foreign_vm(bytes: &[u8]) -> Result<Vec<u8>, String> {
    crate::ForeignVm::parse(&String::from_utf8_lossy(bytes)).map(|_| vec![])
}

/// Decodes a kernel, for any architecture.
pub fn kernel(bytes: &[u8]) -> Result<Vec<u8>, String> {
    kernel::architecture(&mut Cursor::new(bytes))
        .map(|_| vec![])
        .map_err(message)
}
