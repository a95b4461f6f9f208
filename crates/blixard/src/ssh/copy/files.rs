//! Operations on files, on this host and in a guest. Only `stat`, `resolve` and `open` follow a link at the end of a path.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use nix::sys::stat::{UtimensatFlags, futimens, utimensat};
use nix::sys::time::TimeSpec;

use super::sftp::{
    Fields, HAS_EXTENSIONS, HAS_MODE, HAS_OWNER, HAS_SIZE, HAS_TIMES, Op, Request, Sftp, malformed,
};

/// Most entries of a guest's folder. They are held in memory.
const ENTRIES_MAX: usize = 4_000_000;
/// Longest name of a file on Linux.
const NAME_BYTES_MAX: usize = 255;
/// Bits of a mode with the type of its file, and their values. SFTP and all Unix systems agree on them.
const S_IFMT: u32 = 0o170_000;
const S_IFDIR: u32 = 0o040_000;
const S_IFREG: u32 = 0o100_000;
const S_IFLNK: u32 = 0o120_000;
/// Modes of new files and folders, until they are complete.
const PRIVATE_FILE: u32 = 0o600;
pub(super) const PRIVATE_FOLDER: u32 = 0o700;

/// Kind of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    File,
    Folder,
    Link,
    /// A device, socket or named pipe.
    Special,
}

/// Attributes of a file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attributes {
    pub(super) kind: Kind,
    /// Permissions, with the bits for setuid, setgid and sticky.
    pub(super) mode: u32,
    pub(super) bytes: u64,
    pub(super) owner: Option<[u32; 2]>,
    /// Times of the last access and the last change, in seconds since 1970.
    pub(super) times_s: [i64; 2],
}

impl Attributes {
    fn new(mode: u32, bytes: u64, owner: Option<[u32; 2]>, times_s: [i64; 2]) -> Self {
        let kind = match mode & S_IFMT {
            S_IFREG => Kind::File,
            S_IFDIR => Kind::Folder,
            S_IFLNK => Kind::Link,
            _ => Kind::Special,
        };
        Self {
            kind,
            mode: mode & !S_IFMT,
            bytes,
            owner,
            times_s,
        }
    }

    fn of_local(file: fs::Metadata) -> Self {
        Self::new(
            file.mode(),
            file.size(),
            Some([file.uid(), file.gid()]),
            [file.atime(), file.mtime()],
        )
    }

    fn read(fields: &mut Fields) -> io::Result<Self> {
        let flags = fields.number()?;
        if flags & (HAS_MODE | HAS_TIMES) != HAS_MODE | HAS_TIMES {
            return Err(malformed());
        }
        let bytes = if flags & HAS_SIZE == 0 {
            0
        } else {
            fields.size()?
        };
        let owner = if flags & HAS_OWNER == 0 {
            None
        } else {
            Some([fields.number()?, fields.number()?])
        };
        let mode = fields.number()?;
        let times_s = [fields.number()?.into(), fields.number()?.into()];
        if flags & HAS_EXTENSIONS != 0 {
            for _ in 0..fields.number()? {
                fields.bytes().and(fields.bytes())?;
            }
        }
        Ok(Self::new(mode, bytes, owner, times_s))
    }

    /// Returns the times as SFTP has them: from 1970 to 2106.
    fn wire_times(&self) -> [u32; 2] {
        self.times_s
            .map(|time_s| u32::try_from(time_s.max(0)).unwrap_or(u32::MAX))
    }

    fn local_times(&self) -> [TimeSpec; 2] {
        self.times_s.map(|time_s| TimeSpec::new(time_s, 0))
    }

    fn append_mode_and_times(&self, request: Request) -> Request {
        request
            .numbers(&[HAS_MODE | HAS_TIMES, self.mode])
            .numbers(&self.wire_times())
    }
}

/// Way to open a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Open {
    Read,
    /// Creates a file, and fails if the path exists.
    Create,
    /// Empties an existing file.
    Overwrite,
}

/// The files of this host, or those of a guest.
#[derive(Clone, Copy)]
pub(super) enum Files<'a> {
    Local,
    Guest(&'a Sftp),
}

/// An open file. A guest's file needs a call of `close`, because dropping it leaves its handle open on the server.
pub(super) enum File<'a> {
    Local(fs::File),
    Guest(&'a Sftp, Bytes),
}

fn request(op: Op, path: &Path) -> Request {
    Request::new(op).bytes(path.as_os_str().as_bytes())
}

/// Reads an answer with one name.
fn only_name(mut fields: Fields) -> io::Result<PathBuf> {
    fields.number()?;
    Ok(OsStr::from_bytes(&fields.bytes()?).into())
}

impl<'a> Files<'a> {
    pub(super) async fn stat(self, path: &Path) -> io::Result<Attributes> {
        match self {
            Self::Local => fs::metadata(path).map(Attributes::of_local),
            Self::Guest(sftp) => Attributes::read(&mut sftp.call(request(Op::Stat, path)).await?),
        }
    }

    pub(super) async fn lstat(self, path: &Path) -> io::Result<Attributes> {
        match self {
            Self::Local => fs::symlink_metadata(path).map(Attributes::of_local),
            Self::Guest(sftp) => Attributes::read(&mut sftp.call(request(Op::Lstat, path)).await?),
        }
    }

    /// Returns a path without links.
    pub(super) async fn resolve(self, path: &Path) -> io::Result<PathBuf> {
        match self {
            Self::Local => fs::canonicalize(path),
            Self::Guest(sftp) => only_name(sftp.call(request(Op::Realpath, path)).await?),
        }
    }

    /// Returns the entries of a folder. Each name is a single component of a path.
    pub(super) async fn list(self, path: &Path) -> io::Result<Vec<(PathBuf, Attributes)>> {
        let Self::Guest(sftp) = self else {
            let read = |entry: fs::DirEntry| {
                Ok((
                    entry.file_name().into(),
                    Attributes::of_local(entry.metadata()?),
                ))
            };
            // Entries may vanish at any time.
            let exists = |entry: &io::Result<_>| {
                !entry
                    .as_ref()
                    .is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
            };
            return fs::read_dir(path)?
                .map(|entry| read(entry?))
                .filter(exists)
                .collect();
        };

        let handle = sftp.call(request(Op::Opendir, path)).await?.bytes()?;
        let entries = read_folder(sftp, &handle).await;
        File::Guest(sftp, handle).close().await.and(entries)
    }

    pub(super) async fn read_link(self, path: &Path) -> io::Result<PathBuf> {
        match self {
            Self::Local => fs::read_link(path),
            Self::Guest(sftp) => only_name(sftp.call(request(Op::Readlink, path)).await?),
        }
    }

    /// Creates a link with the times of `like`.
    pub(super) async fn make_link(
        self,
        path: &Path,
        content: &Path,
        like: &Attributes,
    ) -> io::Result<()> {
        let Self::Guest(sftp) = self else {
            std::os::unix::fs::symlink(content, path)?;
            return set_local_times(path, like);
        };

        // OpenSSH takes these two in the reverse order of the specification.
        let path = path.as_os_str().as_bytes();
        sftp.call(request(Op::Symlink, content).bytes(path)).await?;
        if let Some(request) = sftp.extended("lsetstat@openssh.com") {
            sftp.call(
                request
                    .bytes(path)
                    .numbers(&[HAS_TIMES])
                    .numbers(&like.wire_times()),
            )
            .await?;
        }
        Ok(())
    }

    pub(super) async fn make_folder(self, path: &Path) -> io::Result<()> {
        match self {
            Self::Local => fs::DirBuilder::new().mode(PRIVATE_FOLDER).create(path),
            Self::Guest(sftp) => sftp
                .call(request(Op::Mkdir, path).numbers(&[HAS_MODE, PRIVATE_FOLDER]))
                .await
                .map(drop),
        }
    }

    /// Gives a folder the mode and the times of `like`.
    pub(super) async fn set_attributes(self, path: &Path, like: &Attributes) -> io::Result<()> {
        match self {
            Self::Local => fs::set_permissions(path, fs::Permissions::from_mode(like.mode))
                .and(set_local_times(path, like)),
            Self::Guest(sftp) => sftp
                .call(like.append_mode_and_times(request(Op::Setstat, path)))
                .await
                .map(drop),
        }
    }

    /// Renames a file or link, and replaces one at the new path.
    pub(super) async fn replace(self, from: &Path, to: &Path) -> io::Result<()> {
        let Self::Guest(sftp) = self else {
            return fs::rename(from, to);
        };
        let request = match sftp.extended("posix-rename@openssh.com") {
            Some(request) => request,
            None => {
                // The plain rename of SFTP does not replace an existing file, so that file is removed first. If the
                // removal fails, the rename reports the error.
                let _ = self.remove(to).await;
                Request::new(Op::Rename)
            }
        };
        sftp.call(
            request
                .bytes(from.as_os_str().as_bytes())
                .bytes(to.as_os_str().as_bytes()),
        )
        .await
        .map(drop)
    }

    pub(super) async fn remove(self, path: &Path) -> io::Result<()> {
        match self {
            Self::Local => fs::remove_file(path),
            Self::Guest(sftp) => sftp.call(request(Op::Remove, path)).await.map(drop),
        }
    }

    pub(super) async fn open(self, path: &Path, open: Open) -> io::Result<File<'a>> {
        let Self::Guest(sftp) = self else {
            let mut options = fs::File::options();
            options
                .read(open == Open::Read)
                .write(open != Open::Read)
                .mode(PRIVATE_FILE);
            return options
                .create_new(open == Open::Create)
                .truncate(open == Open::Overwrite)
                .open(path)
                .map(File::Local);
        };

        let read = 0x1;
        let write = 0x2;
        let create = 0x8;
        let truncate = 0x10;
        let exclusive = 0x20;
        let flags = match open {
            Open::Read => read,
            Open::Create => write | create | exclusive,
            Open::Overwrite => write | truncate,
        };
        let handle = sftp
            .call(request(Op::Open, path).numbers(&[flags, HAS_MODE, PRIVATE_FILE]))
            .await?
            .bytes()?;
        Ok(File::Guest(sftp, handle))
    }
}

fn set_local_times(path: &Path, like: &Attributes) -> io::Result<()> {
    let [accessed, modified] = like.local_times();
    Ok(utimensat(
        nix::fcntl::AT_FDCWD,
        path,
        &accessed,
        &modified,
        UtimensatFlags::NoFollowSymlink,
    )?)
}

async fn read_folder(sftp: &Sftp, handle: &[u8]) -> io::Result<Vec<(PathBuf, Attributes)>> {
    let mut entries = Vec::new();
    loop {
        let mut fields = match sftp.call(Request::new(Op::Readdir).bytes(handle)).await {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(entries),
            answer => answer?,
        };
        for _ in 0..fields.number()? {
            let name = fields.bytes()?;
            let _line_of_ls = fields.bytes()?;
            let attributes = Attributes::read(&mut fields)?;
            // A hostile guest must not name files outside the folder.
            if name.is_empty()
                || name.len() > NAME_BYTES_MAX
                || name.contains(&b'/')
                || name.contains(&0)
            {
                return Err(malformed());
            }
            if name != "." && name != ".." {
                entries.push((OsStr::from_bytes(&name).into(), attributes));
            }
        }
        if entries.len() > ENTRIES_MAX {
            return Err(io::Error::other(format!(
                "the folder has more than {ENTRIES_MAX} entries"
            )));
        }
    }
}

impl File<'_> {
    /// Reads `len` bytes. Returns fewer only at the end of the file.
    pub(super) async fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            let at = offset + bytes.len() as u64;
            let missing = len - bytes.len();
            let part = match self {
                Self::Local(file) => {
                    let mut part = vec![0; missing];
                    let read = file.read_at(&mut part, at)?;
                    Bytes::from(part).slice(..read)
                }
                Self::Guest(sftp, handle) => {
                    match sftp
                        .call(
                            Request::new(Op::Read)
                                .bytes(handle)
                                .offset(at)
                                .numbers(&[missing as u32]),
                        )
                        .await
                    {
                        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Bytes::new(),
                        answer => answer?.bytes()?,
                    }
                }
            };
            match part.len() {
                0 => break,
                read if read > missing => return Err(malformed()),
                _ => bytes.extend_from_slice(&part),
            }
        }
        Ok(bytes)
    }

    /// Writes the bytes after those of the previous call. A local file may be a pipe, which has no offsets.
    pub(super) async fn append(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Local(file) => (&*file).write_all(bytes),
            Self::Guest(sftp, handle) => sftp
                .call(
                    Request::new(Op::Write)
                        .bytes(handle)
                        .offset(offset)
                        .bytes(bytes),
                )
                .await
                .map(drop),
        }
    }

    pub(super) async fn set_owner(&self, [user, group]: [u32; 2]) -> io::Result<()> {
        match self {
            Self::Local(file) => std::os::unix::fs::fchown(file, Some(user), Some(group)),
            Self::Guest(sftp, handle) => sftp
                .call(
                    Request::new(Op::Fsetstat)
                        .bytes(handle)
                        .numbers(&[HAS_OWNER, user, group]),
                )
                .await
                .map(drop),
        }
    }

    /// Gives the file the mode and the times of `like`.
    pub(super) async fn set_attributes(&self, like: &Attributes) -> io::Result<()> {
        match self {
            Self::Local(file) => {
                let [accessed, modified] = like.local_times();
                file.set_permissions(fs::Permissions::from_mode(like.mode))?;
                Ok(futimens(file, &accessed, &modified)?)
            }
            Self::Guest(sftp, handle) => sftp
                .call(like.append_mode_and_times(Request::new(Op::Fsetstat).bytes(handle)))
                .await
                .map(drop),
        }
    }

    pub(super) async fn close(self) -> io::Result<()> {
        match self {
            Self::Local(file) => Ok(nix::unistd::close(file)?),
            Self::Guest(sftp, handle) => sftp
                .call(Request::new(Op::Close).bytes(&handle))
                .await
                .map(drop),
        }
    }
}
