//! The servers of one attached point: one for each disk, and one for the image below the VM's own disk.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blixard_agent::nbd;
use blixard_core::steps::reason_of;
use blixard_core::{Attachment, PointId};
use blixard_disks::{CHUNK_BYTES, ChunkImage, ImageCluster};
use blixard_hypervisor::ServedDisk;
use blixard_repository::PointFile;
use blixard_runtime::tasks::TaskGuard;
use futures::future::try_join_all;
use parking_lot::Mutex;

use super::cache::ChunkCache;
use super::source::Source;

/// Time limit of a guest's read. It is short, because pausing the guest or taking a point of its disks waits for all
/// pending reads. After a timeout the fetch goes on, and the guest retries the read a few times.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// File that one socket serves.
enum Export {
    Disk(PointFile, ChunkImage),
    Base,
}

/// State that the reads of all sockets share.
struct Reader {
    id: PointId,
    source: Source,
    /// Clusters of the served files (a MiB each), by the index in `exports` and the number of the cluster in that file.
    cache: ChunkCache<(usize, u64)>,
    exports: Vec<Export>,
    /// Error of the last read, if that read has failed.
    failure: Mutex<Option<String>>,
}

/// Serves a point until it is dropped.
pub(super) struct PointServer {
    pub(super) disks: Vec<ServedDisk>,
    reader: Arc<Reader>,
    sockets: Vec<(PathBuf, TaskGuard)>,
}

impl PointServer {
    pub(super) fn start(
        folder: &Path,
        attachment: &Attachment,
        source: Source,
    ) -> io::Result<Self> {
        let mut disks = Vec::new();
        let mut exports = Vec::new();
        let mut files = Vec::new();
        for (serial, volume) in attachment.disks() {
            let file = PointFile::disk(volume.map(|name| name.as_str()));
            let image = ChunkImage::new(source.point.bytes_of(&file)?);
            let image = image.ok_or_else(|| io::Error::other("a disk has an impossible size"))?;
            let socket = format!("{serial}.sock");
            files.push((socket.clone(), image.file_bytes()));
            exports.push(Export::Disk(file, image));

            let mut base = None;
            // Only the VM's own disk has an image below it.
            if volume.is_none()
                && let Some((file, format)) = source.base
            {
                let socket = format!("{serial}.image");
                files.push((socket.clone(), file.part.bytes));
                exports.push(Export::Base);
                base = Some((socket, format));
            }
            disks.push(ServedDisk {
                serial,
                socket,
                base,
            });
        }

        let reader = Arc::new(Reader {
            id: attachment.id,
            source,
            cache: ChunkCache::new(),
            exports,
            failure: Mutex::default(),
        });
        let mut sockets = Vec::new();
        for (export, (socket, file_bytes)) in files.into_iter().enumerate() {
            let reader = reader.clone();
            let read = move |range| reader.clone().answer(export, range);
            let task = nbd::serve(folder, &socket, file_bytes, read)?;
            sockets.push((folder.join(socket), task));
        }
        Ok(Self {
            disks,
            reader,
            sockets,
        })
    }

    pub(super) fn fetched_bytes(&self) -> u64 {
        self.reader.source.fetched_bytes()
    }

    /// Returns the error of the last read, if that read has failed.
    pub(super) fn failure(&self) -> Option<String> {
        self.reader.failure.lock().clone()
    }
}

impl Drop for PointServer {
    fn drop(&mut self) {
        for (path, _) in &self.sockets {
            // A socket that cannot be removed now is removed later, with its folder.
            let _ = std::fs::remove_file(path);
        }
    }
}

impl Reader {
    async fn answer(self: Arc<Self>, export: usize, range: Range<u64>) -> Option<Vec<u8>> {
        let read = match tokio::time::timeout(READ_TIMEOUT, self.read(export, range)).await {
            Ok(read) => read,
            Err(_) => Err(format!("no answer within {} s", READ_TIMEOUT.as_secs())),
        };

        let mut failure = self.failure.lock();
        // A guest repeats a read that fails, so only the first failure is logged.
        if let Err(error) = &read
            && failure.is_none()
        {
            tracing::warn!(point = %self.id, %error, "a guest cannot read an attached disk");
        }
        *failure = read.as_ref().err().map(reason_of);
        read.ok()
    }

    async fn read(self: &Arc<Self>, export: usize, range: Range<u64>) -> Result<Vec<u8>, String> {
        let numbers = range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES);
        let clusters = numbers.clone().map(|number| {
            let reader = self.clone();
            self.cache
                .get((export, number), move || reader.cluster(export, number))
        });
        let clusters = try_join_all(clusters).await?;

        let mut content = Vec::new();
        for (number, cluster) in numbers.zip(clusters) {
            let first = number * CHUNK_BYTES;
            let start = range.start.saturating_sub(first) as usize;
            let end = (range.end - first).min(CHUNK_BYTES) as usize;
            let length = content.len() + end - start;
            let stored = cluster.get(start..end.min(cluster.len()));
            content.extend_from_slice(stored.unwrap_or_default());
            // The rest of a short cluster has zeros.
            content.resize(length, 0);
        }
        Ok(content)
    }

    /// Returns a MiB of an export. It blocks.
    fn cluster(&self, export: usize, number: u64) -> io::Result<Vec<u8>> {
        let point = &self.source.point;
        match &self.exports[export] {
            Export::Base => self.source.base_chunk(number),
            Export::Disk(file, image) => match image.cluster(number, point.contents_of(file)?) {
                ImageCluster::Metadata(bytes) => Ok(bytes),
                ImageCluster::Chunk(chunk) => point.chunk(file, chunk),
            },
        }
    }
}
