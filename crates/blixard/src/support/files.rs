//! Files of this host for images from a node, and the path that stands for standard input or output.

use std::io::{self, IsTerminal};
use std::path::Path;

use anyhow::{Context, bail};
pub(crate) use blixard_client::import::{ReadFailure, scratch_folder};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use tokio::fs::File;
use tokio::io::AsyncWriteExt;

use super::output;
use super::progress::ByteBar;
use super::replacement::{self, Replacement};
use crate::failure::Failure;

/// Path that stands for standard input or output.
const STDIO: &str = "-";

/// Returns true if the path stands for standard input or output.
pub(crate) fn is_stdio(path: &Path) -> bool {
    path == Path::new(STDIO)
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
            bail!("the host sent {bytes_done} of {bytes_expected} bytes");
        }
        if let Self::File(replacement, mut file) = self {
            file.flush().await.context("write the image")?;
            tokio::task::spawn_blocking(|| replacement::commit(vec![replacement])).await??;
        }
        Ok(())
    }
}
