//! Calls on files that only Linux has. Each saves space or time, so a client on macOS works without them.

use std::fs::File;
use std::io;

/// Lets an empty file share all blocks of another one.
#[cfg(target_os = "linux")]
pub(crate) fn share_blocks(copy: &File, original: &File) -> io::Result<()> {
    Ok(rustix::fs::ioctl_ficlone(copy, original)?)
}

/// Frees the blocks of a range, which then reads as zeros.
#[cfg(target_os = "linux")]
pub(crate) fn punch_hole(file: &File, start: u64, bytes: u64) -> io::Result<()> {
    use rustix::fs::FallocateFlags;
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(rustix::fs::fallocate(file, flags, start, bytes)?)
}

/// Begins to write a file to its disk, and does not wait.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
pub(crate) fn start_writeback(file: &File) -> io::Result<()> {
    use nix::libc::{SYNC_FILE_RANGE_WRITE, sync_file_range};
    use std::os::fd::AsRawFd;
    // SAFETY: the call takes only numbers, and the file is open.
    let result = unsafe { sync_file_range(file.as_raw_fd(), 0, 0, SYNC_FILE_RANGE_WRITE) };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}

/// Drops the clean pages of a file from the page cache.
#[cfg(target_os = "linux")]
pub(crate) fn drop_cached_pages(file: &File) -> io::Result<()> {
    Ok(rustix::fs::fadvise(
        file,
        0,
        None,
        rustix::fs::Advice::DontNeed,
    )?)
}

#[cfg(not(target_os = "linux"))]
pub(crate) use elsewhere::*;

#[cfg(not(target_os = "linux"))]
mod elsewhere {
    use super::{File, io};

    fn unsupported() -> io::Result<()> {
        Err(nix::errno::Errno::EOPNOTSUPP.into())
    }

    pub(crate) fn share_blocks(_: &File, _: &File) -> io::Result<()> {
        unsupported()
    }

    pub(crate) fn punch_hole(_: &File, _: u64, _: u64) -> io::Result<()> {
        unsupported()
    }

    pub(crate) fn start_writeback(_: &File) -> io::Result<()> {
        unsupported()
    }

    pub(crate) fn drop_cached_pages(_: &File) -> io::Result<()> {
        unsupported()
    }
}
