//! Decoders for untrusted input, collected here for fuzzing and property tests.
//!
//! Each function returns an error message when it rejects the input. Otherwise it returns the decoded value encoded
//! again, so that a test can decode it a second time; the result is empty for formats without an encoder.

use std::io::{self, Read, Write};

pub use blixard_disks::decoders::{disk, foreign_vm, kernel};
use serde_json::Value;

use crate::guard;
use crate::nbd::{Context, Export};
use crate::qmp;

/// Decodes monitor messages of a hypervisor, which a guest may have taken over.
pub fn monitor(bytes: &[u8]) -> Result<Vec<u8>, String> {
    qmp::decode(bytes)
        .map(|()| vec![])
        .map_err(|error| error.to_string())
}

/// Decodes one request line for a guard.
pub fn order(bytes: &[u8]) -> Result<Vec<u8>, String> {
    guard::reread_request(bytes).map_err(|error| error.to_string())
}

/// Decodes the log of a disk, as a hypervisor sends it after the handshake. Returns the ranges that it changes.
pub fn disk_log(bytes: &[u8]) -> Result<Vec<std::ops::Range<u64>>, String> {
    guard::changed_ranges(bytes).map_err(|error| error.to_string())
}

/// Decodes the answer of a guest agent about its interfaces, and the status of cloud-init after it.
pub fn guest_agent(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let values: Result<Vec<_>, _> = serde_json::Deserializer::from_slice(bytes)
        .into_iter()
        .take(2)
        .collect();
    let values = values.map_err(|error| error.to_string())?;
    let interfaces = values.first().ok_or("there is no answer")?;
    let interfaces: Vec<_> =
        serde_json::from_value(Value::clone(interfaces)).map_err(|error| error.to_string())?;
    crate::qemu::guest_agent::facts_of(&interfaces, values.get(1));
    Ok(vec![])
}

/// Server that has sent all its replies beforehand, and ignores the requests.
struct Recorded<'a>(&'a [u8]);

impl Read for Recorded<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for Recorded<'_> {
    fn write(&mut self, request: &[u8]) -> io::Result<usize> {
        Ok(request.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Decodes the replies of a hypervisor's NBD server to the handshake, to a query of the first 4 KiB, to a read of 8
/// bytes, and to a flush. Returns the ranges that the query has reported.
pub fn disk_server(bytes: &[u8]) -> Result<Vec<std::ops::Range<u64>>, String> {
    let talk = || {
        let mut export = Export::negotiate(Recorded(bytes), "disk", None)?;
        let mut ranges = Vec::new();
        export.status(Context::Allocation, 0..4096, |range, _| ranges.push(range))?;
        export.read(0..8)?;
        export.flush().map(|()| ranges)
    };
    talk().map_err(|error| error.to_string())
}
