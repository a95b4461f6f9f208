//! Copies a tree of files.
//!
//! No link inside the tree is followed, neither in the source nor in the target. A file or link gets its name only when
//! it is complete, so a failure leaves the earlier one as it was. The failure of one file does not stop the others.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};

use futures::future::LocalBoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt};

use super::files::{Attributes, File, Files, Kind, Open, PRIVATE_FOLDER};
use crate::support::output;
use crate::support::progress::ByteBar;

const SETUID_AND_SETGID: u32 = 0o6000;
/// Size of a read or write. Every SFTP server accepts it.
const CHUNK_BYTES: usize = 32 << 10;
/// Chunks of one file that are on their way at once: as much as the window of ssh holds.
const CHUNKS_MAX: u64 = 64;
/// Files of one folder that are copied at once. Each takes several round trips.
const FILES_MAX: usize = 16;

/// One side of a copy.
#[derive(Clone, Copy)]
pub(super) struct Side<'a> {
    pub(super) files: Files<'a>,
    /// Text before a path in messages, such as `web:`.
    pub(super) prefix: &'a str,
}

impl Side<'_> {
    /// Returns a function that adds an action and its path to an error.
    pub(super) fn failed(self, action: &str, path: &Path) -> impl Fn(io::Error) -> io::Error {
        move |error| {
            io::Error::new(
                error.kind(),
                format!("{action} {}{}: {error}", self.prefix, path.display()),
            )
        }
    }
}

/// State of all copies of a command.
pub(super) struct Outcome {
    pub(super) bar: Option<ByteBar>,
    /// Number of files that were not copied.
    pub(super) failures: Cell<u64>,
    /// Set when the user has interrupted the command, or a connection is lost. No further file begins then.
    pub(super) is_cancelled: Cell<bool>,
}

impl Outcome {
    /// Reports the failure of one file.
    pub(super) fn record(&self, result: io::Result<()>) {
        let Err(error) = result else { return };
        self.failures.update(|failures| failures + 1);
        if error.kind() == io::ErrorKind::NotConnected {
            self.is_cancelled.set(true);
        }
        if !self.is_cancelled.get() {
            self.bar.iter().for_each(ByteBar::remove);
            output::report(&anyhow::Error::from(error));
        }
    }
}

/// A copy from one side to another.
pub(super) struct Copier<'a> {
    pub(super) from: Side<'a>,
    pub(super) to: Side<'a>,
    pub(super) outcome: &'a Outcome,
}

impl Copier<'_> {
    /// Copies a file, link or folder to exactly this path.
    pub(super) fn copy(
        &self,
        source: PathBuf,
        attributes: Attributes,
        target: PathBuf,
    ) -> LocalBoxFuture<'_, ()> {
        async move {
            if !self.outcome.is_cancelled.get() {
                self.outcome
                    .record(self.copy_entry(&source, attributes, &target).await);
            }
        }
        .boxed_local()
    }

    async fn copy_entry(
        &self,
        source: &Path,
        attributes: Attributes,
        target: &Path,
    ) -> io::Result<()> {
        let existing = match self.to.files.lstat(target).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            found => Some(found.map_err(self.to.failed("write", target))?),
        };
        let refuse = |reason: &str| Err(self.to.failed("write", target)(io::Error::other(reason)));

        match (attributes.kind, existing.map(|existing| existing.kind)) {
            (Kind::Special, _) => Err(self.from.failed("skipped", source)(io::Error::other(
                "it is a device, a socket or a named pipe",
            ))),
            (Kind::Folder, None | Some(Kind::Folder)) => {
                self.copy_folder(source, attributes, target, existing).await
            }
            (Kind::Folder, Some(Kind::Link)) => refuse("it is a link, and the source is a folder"),
            (Kind::Folder, Some(_)) => refuse("it is a file, and the source is a folder"),
            (_, Some(Kind::Folder)) => refuse("it is a folder, and the source is not"),
            (_, Some(Kind::Special)) => refuse("it is a device, a socket or a named pipe"),
            (Kind::Link, _) => self.copy_link(source, &attributes, target).await,
            (Kind::File, _) => {
                self.copy_file(
                    source,
                    attributes,
                    target,
                    existing.filter(|existing| existing.kind == Kind::File),
                )
                .await
            }
        }
    }

    async fn copy_folder(
        &self,
        source: &Path,
        attributes: Attributes,
        target: &Path,
        existing: Option<Attributes>,
    ) -> io::Result<()> {
        let files = self.to.files;
        match existing {
            None => files
                .make_folder(target)
                .await
                .map_err(self.to.failed("create", target))?,
            Some(existing) if existing.mode & PRIVATE_FOLDER != PRIVATE_FOLDER => {
                // An earlier copy made it read-only. If this fails, so do its files.
                let _ = files
                    .set_attributes(
                        target,
                        &Attributes {
                            mode: existing.mode | PRIVATE_FOLDER,
                            ..existing
                        },
                    )
                    .await;
            }
            Some(_) => {}
        }

        let copied = self.copy_content(source, target).await;
        // Each new entry changes the folder's time.
        files
            .set_attributes(target, &attributes)
            .await
            .map_err(self.to.failed("set the mode of", target))
            .and(copied)
    }

    /// Copies the entries of a folder into another.
    pub(super) async fn copy_content(&self, source: &Path, target: &Path) -> io::Result<()> {
        let entries = self
            .from
            .files
            .list(source)
            .await
            .map_err(self.from.failed("read", source))?;
        let (folders, others): (Vec<_>, Vec<_>) = entries
            .into_iter()
            .partition(|(_, it)| it.kind == Kind::Folder);
        let copy = |(name, attributes): (PathBuf, Attributes)| {
            self.copy(source.join(&name), attributes, target.join(&name))
        };

        // A hostile guest may list one name as a link and as a folder. The link then exists when the folder is checked.
        futures::stream::iter(others)
            .for_each_concurrent(FILES_MAX, copy)
            .await;
        futures::stream::iter(folders).for_each(copy).await;
        Ok(())
    }

    async fn copy_link(
        &self,
        source: &Path,
        attributes: &Attributes,
        target: &Path,
    ) -> io::Result<()> {
        let content = self
            .from
            .files
            .read_link(source)
            .await
            .map_err(self.from.failed("read", source))?;
        let temporary = temporary_name(target)?;
        let made = self
            .to
            .files
            .make_link(&temporary, &content, attributes)
            .await;
        self.publish(
            made.map_err(self.to.failed("create", target)),
            &temporary,
            target,
        )
        .await
    }

    async fn copy_file(
        &self,
        source: &Path,
        mut attributes: Attributes,
        target: &Path,
        existing: Option<Attributes>,
    ) -> io::Result<()> {
        if matches!(self.to.files, Files::Local) && attributes.mode & SETUID_AND_SETGID != 0 {
            // A guest must not plant programs that run with the rights of this user.
            attributes.mode &= !SETUID_AND_SETGID;
            output::note(&format!(
                "{} does not keep its setuid and setgid bits",
                output::clean(&target.to_string_lossy())
            ));
        }

        let temporary = temporary_name(target)?;
        let output = match self.to.files.open(&temporary, Open::Create).await {
            // The folder takes no new files, as in /proc, or belongs to another user.
            Err(error)
                if existing.is_some()
                    && matches!(
                        error.kind(),
                        io::ErrorKind::PermissionDenied | io::ErrorKind::NotFound
                    ) =>
            {
                return self.overwrite(source, attributes.bytes, target).await;
            }
            opened => opened.map_err(self.to.failed("create", target))?,
        };

        let written = async {
            self.fill(source, attributes.bytes, &output, target).await?;
            if let Some(owner) = existing.and_then(|existing| existing.owner) {
                // A replaced file keeps its owner, if this user may give files away.
                let _ = output.set_owner(owner).await;
            }
            output
                .set_attributes(&attributes)
                .await
                .map_err(self.to.failed("set the mode of", target))
        };
        let written = written.await;
        let closed = output
            .close()
            .await
            .map_err(self.to.failed("write", target));
        self.publish(written.and(closed), &temporary, target).await
    }

    /// Writes the content of a file into an existing file or device, which keeps its attributes.
    pub(super) async fn overwrite(
        &self,
        source: &Path,
        bytes: u64,
        target: &Path,
    ) -> io::Result<()> {
        // An unreadable source must not empty the target.
        self.from
            .files
            .open(source, Open::Read)
            .await
            .map_err(self.from.failed("read", source))?
            .close()
            .await?;
        let output = self
            .to
            .files
            .open(target, Open::Overwrite)
            .await
            .map_err(self.to.failed("write", target))?;
        let written = self.fill(source, bytes, &output, target).await;
        written.and(
            output
                .close()
                .await
                .map_err(self.to.failed("write", target)),
        )
    }

    /// Copies the content of a file. `bytes` is only a hint: files in /proc have the size 0, and logs grow.
    async fn fill(
        &self,
        source: &Path,
        bytes: u64,
        output: &File<'_>,
        target: &Path,
    ) -> io::Result<()> {
        let input = self
            .from
            .files
            .open(source, Open::Read)
            .await
            .map_err(self.from.failed("read", source))?;
        let chunks_max = (bytes / CHUNK_BYTES as u64 + 1).min(CHUNKS_MAX) as usize;
        let read = async |offset: u64| {
            if self.outcome.is_cancelled.get() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            Ok((
                offset,
                input
                    .read(offset, CHUNK_BYTES)
                    .await
                    .map_err(self.from.failed("read", source))?,
            ))
        };
        let write = async |(offset, chunk): (u64, Vec<u8>)| {
            output
                .append(offset, &chunk)
                .await
                .map_err(self.to.failed("write", target))?;
            self.outcome.bar.iter().for_each(|bar| bar.add(chunk.len()));
            io::Result::Ok(())
        };

        let reads = futures::stream::iter((0..).step_by(CHUNK_BYTES))
            .map(&read)
            .buffered(chunks_max);
        // The first short chunk is the last one.
        let chunks = futures::stream::unfold(Some(Box::pin(reads)), async |reads| {
            let mut reads = reads?;
            let chunk: io::Result<(u64, Vec<u8>)> = reads.next().await?;
            let is_full = chunk
                .as_ref()
                .is_ok_and(|(_, bytes)| bytes.len() == CHUNK_BYTES);
            Some((chunk, is_full.then_some(reads)))
        });
        let copied = chunks
            .map_ok(&write)
            .try_buffered(chunks_max)
            .try_collect::<()>()
            .await;
        copied.and(input.close().await)
    }

    /// Gives a complete file its name, or removes an incomplete one.
    async fn publish(
        &self,
        written: io::Result<()>,
        temporary: &Path,
        target: &Path,
    ) -> io::Result<()> {
        let published = match written {
            Ok(()) => self
                .to
                .files
                .replace(temporary, target)
                .await
                .map_err(self.to.failed("replace", target)),
            failed => failed,
        };
        if published.is_err() {
            let _ = self.to.files.remove(temporary).await;
        }
        published
    }
}

fn temporary_name(target: &Path) -> io::Result<PathBuf> {
    let number = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    Ok(target.with_file_name(format!(".blixard-{number:016x}")))
}
