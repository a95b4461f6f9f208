//! Files of this host for uploads to a node, and for images from a node.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use blixard_disks::{InspectError, unpack_disk};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncWriteExt};
use tokio_util::io::ReaderStream;

use super::output;
use super::progress::{ByteBar, StatusLine};
use super::replacement::{self, Replacement};
use crate::failure::{Exit, Failure};
use blixard_images::without_secrets;

/// Bytes read at once from a file for an upload: large enough that reading costs little compared to sending.
const CHUNK_BYTES: usize = 256 << 10;
/// Folder for unpacked disks, unless `TMPDIR` names another. On many hosts /tmp is in memory.
const SCRATCH_FOLDER: &str = "/var/tmp";
/// Path that stands for standard input or output.
const STDIO: &str = "-";

/// Returns true if the path stands for standard input or output.
pub(crate) fn is_stdio(path: &Path) -> bool {
    path == Path::new(STDIO)
}

/// Returns the folder for temporary files of the size of a disk.
pub(crate) fn scratch_folder() -> PathBuf {
    std::env::var_os("TMPDIR")
        .filter(|folder| !folder.is_empty())
        .unwrap_or(SCRATCH_FOLDER.into())
        .into()
}

/// File or standard input, opened for an upload.
pub(crate) struct Source {
    /// None for standard input.
    file: Option<std::fs::File>,
    name: String,
    bytes_total: Option<u64>,
    failure: ReadFailure,
}

/// Reason why reading stopped early. The error of a failed upload does not distinguish a read error on this host
/// from a lost node.
#[derive(Clone, Default)]
pub(crate) struct ReadFailure(Arc<Mutex<Option<io::Error>>>);

impl ReadFailure {
    /// Stores an error, and returns another of the same kind, which ends the upload.
    pub(crate) fn store(&self, error: io::Error) -> io::Error {
        let kind = error.kind();
        *self.0.lock() = Some(error);
        kind.into()
    }

    /// Returns the stored error, if there is one.
    pub(crate) fn take(&self) -> Option<io::Error> {
        self.0.lock().take()
    }
}

impl Source {
    /// Opens a file, or standard input for `-`.
    pub(crate) async fn open(path: &Path) -> anyhow::Result<Self> {
        let failure = ReadFailure::default();
        if is_stdio(path) {
            if io::stdin().is_terminal() {
                bail!(Failure::usage(
                    "standard input is a terminal: pipe the image in, or name a file instead of -"
                ));
            }
            return Ok(Self {
                file: None,
                name: "standard input".to_owned(),
                bytes_total: None,
                failure,
            });
        }
        let name = path.display().to_string();
        if name.contains("://") && !path.exists() {
            let failure = Failure::usage(format!(
                "{} is a URL, and only a disk is downloaded",
                without_secrets(&name)
            ));
            bail!(failure.next_step("download the file first"));
        }

        let file = File::open(path)
            .await
            .with_context(|| format!("open {name}"))?;
        let meta = file
            .metadata()
            .await
            .with_context(|| format!("open {name}"))?;
        if meta.is_dir() {
            bail!("{name} is a directory: name the file in it that holds the disk or kernel");
        }
        // Virtual files, as in /proc, report a size of 0. Their size is known only after reading.
        let bytes_total = Some(meta.len()).filter(|bytes| meta.is_file() && *bytes > 0);
        Ok(Self {
            file: Some(file.into_std().await),
            name,
            bytes_total,
            failure,
        })
    }

    /// Opens a disk like [`Self::open`]. Unpacks and converts a regular file first, if a node cannot use it as it is.
    /// Messages show `name` in place of the path.
    pub(crate) async fn open_disk(path: &Path, name: Option<&str>) -> anyhow::Result<Self> {
        let mut source = Self::open(path).await?;
        source.name = name.map_or(source.name, str::to_owned);
        if source.bytes_total.is_none() {
            return Ok(source);
        }
        let folder = scratch_folder();
        let path = path.to_owned();
        let line = StatusLine::start();
        let report =
            move |step: &str, bytes| line.set(&format!("{step}: {}", output::bytes(bytes)));
        match tokio::task::spawn_blocking(move || unpack_disk(&path, &folder, &report)).await? {
            Ok(None) => Ok(source),
            Ok(Some(disk)) => Ok(Self::of_file(source.name, disk)?),
            Err(InspectError::Refused { reason, .. }) => {
                bail!(Failure::new(
                    Exit::Conflict,
                    format!("{} cannot be used: {reason}", source.name)
                ))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Takes an open regular file whose position is its start.
    pub(crate) fn of_file(name: String, file: std::fs::File) -> io::Result<Self> {
        let bytes_total = Some(file.metadata()?.len());
        Ok(Self {
            name,
            bytes_total,
            file: Some(file),
            failure: ReadFailure::default(),
        })
    }

    /// Returns a name for messages.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the length, if it is known before reading.
    pub(crate) fn bytes_total(&self) -> Option<u64> {
        self.bytes_total
    }

    /// Returns the file, if it is a regular one with content.
    pub(crate) fn regular_file(&self) -> Option<&std::fs::File> {
        self.file.as_ref().filter(|_| self.bytes_total > Some(0))
    }

    /// Returns the place where a read error is stored.
    pub(crate) fn failure(&self) -> ReadFailure {
        self.failure.clone()
    }

    /// Returns the content as a stream, and counts its bytes in a progress bar. An empty file is an error.
    pub(crate) fn into_stream(
        self,
        bar: ByteBar,
    ) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        let reader: Box<dyn AsyncRead + Send + Unpin> = match self.file {
            Some(file) => Box::new(File::from_std(file)),
            None => Box::new(tokio::io::stdin()),
        };
        let chunks = ReaderStream::with_capacity(reader, CHUNK_BYTES);
        let failure = self.failure;
        futures::stream::try_unfold((chunks, true), move |(mut chunks, is_empty)| {
            let bar = bar.clone();
            let failure = failure.clone();
            async move {
                match chunks.next().await {
                    Some(Ok(chunk)) => {
                        bar.add(chunk.len());
                        Ok(Some((chunk, (chunks, false))))
                    }
                    Some(Err(error)) => Err(failure.store(error)),
                    None if is_empty => Err(failure.store(io::Error::other("it is empty"))),
                    None => Ok(None),
                }
            }
        })
    }
}

/// File or standard output that receives an image.
pub(crate) enum Sink {
    /// File that appears only when it is complete.
    File(Replacement, File),
    /// Standard output.
    Stdout,
}

impl Sink {
    /// Opens a file for writing, or standard output for `-`.
    pub(crate) fn open(path: &Path) -> anyhow::Result<Self> {
        if is_stdio(path) {
            if io::stdout().is_terminal() {
                bail!(Failure::usage(
                    "standard output is a terminal: redirect it, or name a file instead of -"
                ));
            }
            return Ok(Self::Stdout);
        }
        let (replacement, file) = Replacement::begin(path)?;
        Ok(Self::File(replacement, file.into()))
    }

    /// Writes all of `content`. Fails if its length is not `bytes_expected`.
    pub(crate) async fn write_all(
        mut self,
        mut content: impl Stream<Item = io::Result<Bytes>> + Unpin,
        bytes_expected: u64,
        bar: &ByteBar,
    ) -> anyhow::Result<()> {
        let mut bytes_done = 0;
        while let Some(chunk) = content.next().await {
            let chunk = chunk.context("receive the image")?;
            bytes_done += chunk.len() as u64;
            bar.add(chunk.len());
            match &mut self {
                Self::File(_, file) => file.write_all(&chunk).await.context("write the image")?,
                Self::Stdout => {
                    tokio::task::spawn_blocking(move || output::print(&chunk)).await??
                }
            }
        }
        if bytes_done != bytes_expected {
            bail!("the node sent {bytes_done} of {bytes_expected} bytes");
        }
        if let Self::File(replacement, mut file) = self {
            file.flush().await.context("write the image")?;
            tokio::task::spawn_blocking(|| replacement::commit(vec![replacement])).await??;
        }
        Ok(())
    }
}
