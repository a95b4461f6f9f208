//! Disks of images that are still being fetched, served to hypervisors.
//!
//! The module owns a folder for each VM that reads its image while it is fetched. The folder contains a socket that
//! serves the image's disk, and a record of the served blob. The module decides nothing: the
//! agent determines which VM needs a disk and for how long, and `blixard-blobs` provides the content. A read waits
//! until its bytes are present and verified, and is fetched before everything else. If the bytes do not arrive in time,
//! the guest gets an error, never other bytes.
//!
//! Only the node's user can enter the parent folder. A guest's own user reaches its socket through a descriptor of the
//! VM's folder, which its guard provides.
//!
//! ```text
//! serve --> served --(the node's process ends)--> record only --(next process: open)--> served
//!              \------------------------ keep_only, without the VM --> (nothing) <--------/
//! ```
//!
//! The ranges that a guest reads while it boots are recorded (`record.rs`), and the agent reports them to the cluster.
//! A boot that began in an earlier process is not recorded, because its first reads are unknown.
//!
//! While no process serves, hypervisors wait for the socket to come back, as long as they would wait for a read.

mod record;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::{BlobHash, BootRecord, Part, VmId};
use blixard_hypervisor::LAZY_SOCKET;
use parking_lot::{Mutex, MutexGuard};

use blixard_blobs::{Images, PartialBlob};
use blixard_runtime::metrics::{Metrics, observe};
use blixard_runtime::tasks::TaskGuard;

use crate::nbd::{self, create_folder};
use record::Recorder;

/// File that names the blob that a folder's socket serves.
const RECORD_FILE: &str = "disk.json";
/// Maximum length of the record, which has some hundred bytes.
const RECORD_BYTES_MAX: u64 = 4096;

/// Disks that this node serves to its hypervisors. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LazyDisks {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    images: Images,
    read_timeout: Duration,
    metrics: Arc<Metrics>,
    served: Mutex<BTreeMap<VmId, Disk>>,
    /// Records of boots, by the blob of the disk, until they are no longer wanted.
    boot_records: Mutex<BTreeMap<BlobHash, BootRecord>>,
    /// Start of the clock for the records.
    begun: Instant,
}

#[derive(Debug)]
struct Disk {
    part: Part,
    recorder: Arc<Mutex<Recorder>>,
    _server: TaskGuard,
}

/// Recorder and metrics for the reads of one disk.
#[derive(Debug, Clone)]
struct ReadStats {
    recorder: Arc<Mutex<Recorder>>,
    begun: Instant,
    metrics: Arc<Metrics>,
}

impl ReadStats {
    fn record_read(&self, read: Range<u64>) {
        self.recorder.lock().record_read(read, ms_since(self.begun));
    }

    fn count(&self, was_present: bool, is_answered: bool, waited: Duration) {
        let content = match (was_present, is_answered) {
            (_, false) => "failed",
            (true, true) => "here",
            (false, true) => "waited",
        };
        self.metrics
            .lazy_reads
            .get_or_create(&[("content", content.into())])
            .inc();
        if content == "waited" {
            observe(&self.metrics.lazy_waits, waited);
        }
    }
}

fn ms_since(begun: Instant) -> u64 {
    u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX)
}

impl LazyDisks {
    /// Opens the folder, or creates it, and serves the disks again that an earlier process served.
    ///
    /// # Errors
    /// When the folder cannot be used.
    pub fn open(
        dir: &Path,
        images: Images,
        read_timeout: Duration,
        metrics: Arc<Metrics>,
    ) -> anyhow::Result<Self> {
        create_folder(dir, 0o700).with_context(|| format!("create {}", dir.display()))?;
        let dir = std::path::absolute(dir).with_context(|| format!("use {}", dir.display()))?;
        let served = Mutex::default();
        let boot_records = Mutex::default();
        let begun = Instant::now();
        let disks = Self {
            inner: Arc::new(Inner {
                dir,
                images,
                read_timeout,
                metrics,
                served,
                boot_records,
                begun,
            }),
        };
        for entry in std::fs::read_dir(&disks.inner.dir).context("list the served disks")? {
            let entry = entry.context("list the served disks")?;
            let Some(vm) = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse::<VmId>().ok())
            else {
                continue;
            };
            let served = read_record(&entry.path().join(RECORD_FILE))
                .and_then(|part| disks.start(vm, part, Recorder::disabled()));
            if let Err(error) = served {
                // The agent requests the disk again before the next start of the VM. A guest that runs now gets read
                // errors.
                tracing::warn!(%vm, error = format!("{error:#}"), "failed to serve a disk again");
            }
        }
        Ok(disks)
    }

    fn served(&self) -> MutexGuard<'_, BTreeMap<VmId, Disk>> {
        self.inner.served.lock()
    }

    /// Serves a blob as the disk of a VM, from now on and after restarts. Returns the folder with its socket,
    /// [`LAZY_SOCKET`]. Changes nothing if the blob is already served.
    ///
    /// # Errors
    /// When the folder cannot be written to.
    pub fn serve(&self, vm: VmId, part: Part) -> anyhow::Result<PathBuf> {
        let folder = self.inner.dir.join(vm.to_string());
        if self.served().get(&vm).is_none_or(|disk| disk.part != part) {
            let record = serde_json::to_vec(&part).context("encode the record of a disk")?;
            let written = create_folder(&folder, 0o711).and_then(|()| {
                let new = folder.join(RECORD_FILE).with_extension("new");
                std::fs::write(&new, record)?;
                std::fs::rename(&new, folder.join(RECORD_FILE))
            });
            written.with_context(|| format!("write {}", folder.display()))?;
            self.start(vm, part, Recorder::new(part.bytes))?;
        }
        Ok(folder)
    }

    fn start(&self, vm: VmId, part: Part, recorder: Recorder) -> anyhow::Result<()> {
        let folder = self.inner.dir.join(vm.to_string());
        let arriving = Arc::new(self.inner.images.open_partial(part));
        let read_timeout = self.inner.read_timeout;
        let recorder = Arc::new(Mutex::new(recorder));
        let begun = self.inner.begun;
        let metrics = self.inner.metrics.clone();
        let stats = ReadStats {
            recorder: recorder.clone(),
            begun,
            metrics,
        };
        let read = move |range: Range<u64>| {
            stats.record_read(range.clone());
            read_range(arriving.clone(), range, stats.clone(), read_timeout)
        };
        let server = nbd::serve(&folder, LAZY_SOCKET, part.bytes, read)
            .with_context(|| format!("listen in {}", folder.display()))?;
        self.served().insert(
            vm,
            Disk {
                part,
                recorder,
                _server: server,
            },
        );
        Ok(())
    }

    /// Stops serving disks to the VMs for which `is_kept` returns false, and removes their folders.
    pub(crate) fn keep_only(&self, is_kept: impl Fn(VmId) -> bool) {
        let mut served = self.served();
        let ended: Vec<VmId> = served.keys().copied().filter(|vm| !is_kept(*vm)).collect();
        for vm in ended {
            if let Some(disk) = served.remove(&vm)
                && let Some(record) = disk.recorder.lock().finish(ms_since(self.inner.begun))
            {
                self.save_boot(disk.part.hash, record);
            }
            let folder = self.inner.dir.join(vm.to_string());
            if let Err(error) = nbd::remove_folder(&folder) {
                tracing::warn!(%vm, %error, "failed to remove the folder of a served disk");
            }
        }
    }

    /// Returns the records of boots that are still wanted, by the blob of the disk.
    pub(crate) fn boot_records(&self) -> BTreeMap<BlobHash, BootRecord> {
        let now_ms = ms_since(self.inner.begun);
        for disk in self.served().values() {
            if let Some(record) = disk.recorder.lock().take_complete(now_ms) {
                self.save_boot(disk.part.hash, record);
            }
        }
        self.inner.boot_records.lock().clone()
    }

    fn save_boot(&self, blob: BlobHash, record: BootRecord) {
        let mut boot_records = self.inner.boot_records.lock();
        // Several VMs may boot from one blob. The record of a complete boot is the most useful one.
        if boot_records.get(&blob).is_none_or(|known| !known.is_whole) {
            boot_records.insert(blob, record);
        }
    }

    /// Removes the records of boots from blobs for which `is_wanted` returns false.
    pub(crate) fn retain_boot_records(&self, is_wanted: impl Fn(BlobHash) -> bool) {
        self.inner
            .boot_records
            .lock()
            .retain(|blob, _| is_wanted(*blob));
    }

    /// Longest time that a read waits. Hypervisors wait as long for this process.
    pub fn read_timeout(&self) -> Duration {
        self.inner.read_timeout
    }
}

async fn read_range(
    disk: Arc<PartialBlob>,
    range: Range<u64>,
    stats: ReadStats,
    timeout: Duration,
) -> Option<Vec<u8>> {
    let is_present = disk.has(&range);
    let begun = Instant::now();
    let read = disk.read(range, timeout).await;
    stats.count(is_present, read.is_ok(), begun.elapsed());
    if let Err(error) = &read {
        tracing::warn!(%error, "content for a guest is not available; the guest gets a disk error");
    }
    read.ok()
}

fn read_record(path: &Path) -> anyhow::Result<Part> {
    decode_record(path).with_context(|| format!("read {}", path.display()))
}

fn decode_record(path: &Path) -> anyhow::Result<Part> {
    let mut text = Vec::new();
    let file = std::fs::File::open(path)?;
    file.take(RECORD_BYTES_MAX).read_to_end(&mut text)?;
    Ok(serde_json::from_slice(&text)?)
}
