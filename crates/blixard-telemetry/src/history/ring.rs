//! File of fixed size with the samples of two days.
//!
//! The time of a sample decides its place, so a new sample replaces the one from two days before, and the file needs no
//! head. Each record has a checksum. Writes are not flushed: a power failure loses the last samples, and readers skip
//! what it has damaged.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use blixard_api::SampleView;
use blixard_core::UnixMs;

/// Time between two samples.
pub(super) const STEP_S: u32 = 30;
/// Time for which samples are kept.
pub(super) const KEPT_S: u32 = 2 * 24 * 3600;
const SLOTS: u64 = (KEPT_S / STEP_S) as u64;
/// A record has six values and a checksum, each of eight bytes.
const VALUE_BYTES: usize = 6 * 8;
const RECORD_BYTES: usize = VALUE_BYTES + 8;
/// Stored form of a metric that was not measured.
const NONE: u64 = u64::MAX;

fn checksum(values: &[u8]) -> [u8; 8] {
    *blake3::hash(values)
        .as_bytes()
        .first_chunk()
        .expect("a hash has 32 bytes")
}

/// Returns the number of the step that contains a time.
fn step_at(ms: u64) -> u64 {
    ms / 1000 / u64::from(STEP_S)
}

/// Stores a sample, unless its step has one from before a restart. Creates the file if needed.
pub(super) fn write(path: &Path, sample: &SampleView) -> io::Result<()> {
    let SampleView {
        at,
        cpu_permille,
        memory_bytes,
        disk_bytes,
        sent_bytes_per_s,
        received_bytes_per_s,
    } = *sample;
    let sent = sent_bytes_per_s.unwrap_or(NONE);
    let received = received_bytes_per_s.unwrap_or(NONE);
    let mut record = [at.0, cpu_permille, memory_bytes, disk_bytes, sent, received]
        .map(u64::to_le_bytes)
        .concat();
    record.extend(checksum(&record));

    let offset = step_at(at.0) % SLOTS * RECORD_BYTES as u64;
    let mut stored_at = [0; 8];
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    if file.read_exact_at(&mut stored_at, offset).is_ok()
        && step_at(u64::from_le_bytes(stored_at)) == step_at(at.0)
    {
        return Ok(());
    }
    file.write_all_at(&record, offset)
}

/// Returns the intact samples from `from` to `to`, oldest first. A missing file has none.
pub(super) fn read(path: &Path, from: UnixMs, to: UnixMs) -> io::Result<Vec<SampleView>> {
    let mut content = Vec::new();
    match File::open(path) {
        Ok(file) => drop(
            file.take(SLOTS * RECORD_BYTES as u64)
                .read_to_end(&mut content)?,
        ),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let records = content.as_chunks().0.iter();
    let mut samples: Vec<SampleView> = records
        .filter_map(|record| decode(record, from, to))
        .collect();
    samples.sort_by_key(|sample| sample.at);
    Ok(samples)
}

/// Returns the sample in a record, if its time is from `from` to `to` and the record is intact.
fn decode(record: &[u8; RECORD_BYTES], from: UnixMs, to: UnixMs) -> Option<SampleView> {
    let (values, sum) = record.split_at(VALUE_BYTES);
    let words = values.as_chunks::<8>().0;
    let [at, cpu_permille, memory_bytes, disk_bytes, sent, received] =
        std::array::from_fn(|place| u64::from_le_bytes(words[place]));
    if !(from.0..=to.0).contains(&at) || checksum(values) != sum {
        return None;
    }
    Some(SampleView {
        at: UnixMs(at),
        cpu_permille,
        memory_bytes,
        disk_bytes,
        sent_bytes_per_s: (sent != NONE).then_some(sent),
        received_bytes_per_s: (received != NONE).then_some(received),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn sample(step: u64) -> SampleView {
        SampleView {
            at: UnixMs(1_800_000_000_000 + step * 30_000),
            cpu_permille: step % 1000,
            memory_bytes: step << 20,
            disk_bytes: step << 30,
            sent_bytes_per_s: Some(step),
            received_bytes_per_s: None,
        }
    }

    #[test]
    fn a_file_keeps_the_last_two_days() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ring");
        assert_eq!(read(&path, UnixMs(0), UnixMs(u64::MAX)).unwrap(), []);
        (0..6000).for_each(|step| write(&path, &sample(step)).unwrap());
        assert_eq!(
            read(&path, UnixMs(0), UnixMs(u64::MAX)).unwrap(),
            (240..6000).map(sample).collect::<Vec<_>>()
        );
        assert_eq!(
            read(&path, sample(300).at, sample(301).at).unwrap(),
            [sample(300), sample(301)]
        );
        assert_eq!(std::fs::metadata(&path).unwrap().len(), 322_560);
    }

    #[test]
    fn a_damaged_record_is_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ring");
        (0..3).for_each(|step| write(&path, &sample(step)).unwrap());
        let mut content = std::fs::read(&path).unwrap();
        let in_second = content.len() - RECORD_BYTES - 20;
        content[in_second] ^= 1;
        std::fs::write(&path, content).unwrap();
        assert_eq!(
            read(&path, UnixMs(0), UnixMs(u64::MAX)).unwrap(),
            [sample(0), sample(2)]
        );
    }
}
