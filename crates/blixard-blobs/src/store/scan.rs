//! Finds the content of each blob in a folder when the folder is opened.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use blixard_core::BlobHash;
use iroh_blobs::protocol::ChunkRanges;
use tokio::sync::watch;

use super::ranges::{Verified, boot_id};
use super::{Blobs, Held, is_sealed, remove};

/// Lists the blobs in a folder. Removes files that mean nothing on their own.
pub(super) fn scan(data: &Path) -> io::Result<Blobs> {
    let boot = boot_id();
    let mut files: BTreeMap<BlobHash, BTreeSet<String>> = BTreeMap::new();
    for file in fs::read_dir(data)? {
        let path = file?.path();
        let hash = path
            .file_stem()
            .and_then(|name| name.to_str()?.parse().ok());
        let kind = path.extension().and_then(|kind| kind.to_str());
        match (hash, kind) {
            (Some(hash), Some(kind)) => {
                files.entry(hash).or_default().insert(kind.to_owned());
            }
            _ => {
                tracing::warn!(file = %path.display(), "ignoring a file in the blob folder that is not a blob")
            }
        }
    }

    let mut blobs = Blobs::new();
    for (hash, kinds) in files {
        let path = |kind: &str| data.join(format!("{hash}.{kind}"));
        let held = if kinds.contains("data") {
            held_in(&path("data"), &path("ranges"), boot)?
        } else {
            None
        };
        match held {
            Some(held) => drop(blobs.insert(hash, Arc::new(watch::Sender::new(held)))),
            None => kinds.iter().try_for_each(|kind| remove(&path(kind)))?,
        }
    }
    Ok(blobs)
}

/// Content of a blob according to its files, or `None` if there is none.
fn held_in(content: &Path, ranges: &Path, boot: [u8; 16]) -> io::Result<Option<Held>> {
    let meta = fs::metadata(content)?;
    if is_sealed(&meta, meta.len()) || !ranges.exists() {
        // A blob is complete if it is sealed, or has no `.ranges` file. Sealing removes that file last, so a crash may
        // have left it beside a sealed blob.
        remove(ranges)?;
        return Ok((meta.len() > 0).then(|| Held::whole(meta.len())));
    }
    let Some((written_in, Verified { bytes, ranges })) = Verified::read(ranges)? else {
        return Ok(None);
    };

    // Ranges that were recorded in an earlier boot are doubtful: the host may have crashed before their content reached
    // the disk.
    let (ranges, doubtful) = if written_in == boot {
        (ranges, ChunkRanges::empty())
    } else {
        (ChunkRanges::empty(), ranges)
    };
    Ok(Some(Held {
        bytes,
        ranges,
        doubtful,
    }))
}
