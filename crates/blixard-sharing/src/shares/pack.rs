//! Reads a file or folder of this host in order to share it.

use std::collections::VecDeque;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use blixard_core::Part;
use bytes::Bytes;
use futures::Stream;
use tokio::io::AsyncReadExt;

use super::listing::{ENTRIES_MAX, Entry, Kind, Listing, ListingError, MODE_BITS, shown};

/// Bytes that are read from a file at once: enough to make reading cheap in comparison with sending.
const CHUNK_BYTES: usize = 256 << 10;

/// Reason why a file or folder cannot be shared.
#[derive(Debug, thiserror::Error)]
pub enum PackError {
    /// A file or folder cannot be read.
    #[error("read {}", path.display())]
    Read {
        /// Path of the file or folder.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// There is something other than files, folders and links.
    #[error("{} is {what}: only files, folders and symbolic links can be shared", path.display())]
    Strange {
        /// Path of it.
        path: PathBuf,
        /// Kind of it, such as a socket.
        what: &'static str,
    },
    /// A link leads outside of the share, or could do so.
    #[error(
        "{} is a link to {to}, which may be outside of the share: `..` is allowed only at the beginning of a link, and \
         not beyond the shared folder; remove the link, or replace it by its target",
        path.display()
    )]
    Link {
        /// Path of the link.
        path: PathBuf,
        /// Target of the link.
        to: String,
    },
    /// There are too many files, or a name is not valid.
    #[error("{0}")]
    Listing(#[from] ListingError),
}

/// A file or folder that is ready to be shared: its listing without the hash of the content, and the paths of its
/// files.
#[derive(Debug)]
pub struct Packed {
    listing: Listing,
    bytes: u64,
    files: VecDeque<(PathBuf, u64)>,
}

fn kind_name(meta: &Metadata) -> &'static str {
    let kind = meta.file_type();
    if kind.is_socket() {
        "a socket"
    } else if kind.is_fifo() {
        "a pipe"
    } else if kind.is_block_device() || kind.is_char_device() {
        "a device"
    } else {
        "neither a file nor a folder"
    }
}

impl Packed {
    /// Reads the structure of a file or folder. `name` is its name for clients that fetch it. If the path itself is a
    /// link, it is followed. Links inside the folder are shared as links.
    ///
    /// # Errors
    /// When a file cannot be read or shared. No file is omitted silently.
    pub fn look(path: &Path, name: &str) -> Result<Self, PackError> {
        let read = |path: &Path| {
            let path = path.to_owned();
            |source| PackError::Read { path, source }
        };
        let mut packed = Self {
            listing: Listing {
                name: name.as_bytes().to_vec(),
                entries: Vec::new(),
                content: None,
            },
            bytes: 0,
            files: VecDeque::new(),
        };
        let root = fs::metadata(path).map_err(read(path))?;
        // Stack of the entries that are still to be read, the next one last. Each has its path on this host, its path
        // within the share, and its metadata.
        let mut rest = vec![(path.to_owned(), Vec::new(), root)];
        while let Some((path, below, meta)) = rest.pop() {
            if packed.listing.entries.len() == ENTRIES_MAX {
                return Err(ListingError::TooLong.into());
            }
            let mode = meta.mode() & MODE_BITS;
            let (mode, kind) = if meta.is_dir() {
                let mut inner = Vec::new();
                for entry in fs::read_dir(&path).map_err(read(&path))? {
                    let name = entry.map_err(read(&path))?.file_name();
                    let inner_path = path.join(&name);
                    let meta = fs::symlink_metadata(&inner_path).map_err(read(&inner_path))?;
                    let mut inner_below: Vec<u8> = below.clone();
                    if !inner_below.is_empty() {
                        inner_below.push(b'/');
                    }
                    inner_below.extend_from_slice(name.as_bytes());
                    inner.push((inner_path, inner_below, meta));
                    if inner.len() > ENTRIES_MAX {
                        return Err(ListingError::TooLong.into());
                    }
                }
                // Descending order, so that the stack yields the ascending order that a listing needs.
                inner.sort_by(|one, other| other.1.cmp(&one.1));
                rest.extend(inner);
                (mode, Kind::Folder)
            } else if meta.is_file() {
                if meta.len() > 0 {
                    packed.files.push_back((path, meta.len()));
                }
                packed.bytes = packed.bytes.saturating_add(meta.len());
                (mode, Kind::File(meta.len()))
            } else if meta.is_symlink() {
                let target = fs::read_link(&path).map_err(read(&path))?;
                (0, Kind::Link(target.as_os_str().as_bytes().to_vec()))
            } else {
                return Err(PackError::Strange {
                    path,
                    what: kind_name(&meta),
                });
            };
            packed.listing.entries.push(Entry {
                path: below,
                mode,
                kind,
            });
        }
        packed.check(path)?;
        Ok(packed)
    }

    /// Checks the listing before any content is sent.
    fn check(&self, root: &Path) -> Result<(), PackError> {
        let mut listing = self.listing.clone();
        // The hash of the content is not known yet, and does not matter for the check.
        listing.content = (self.bytes > 0).then_some(Part {
            hash: blixard_core::BlobHash([0; 32]),
            bytes: self.bytes,
        });
        match listing.encode() {
            Ok(_) => Ok(()),
            Err(ListingError::Link(path, to)) => Err(PackError::Link {
                path: root.join(path),
                to,
            }),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the total bytes of all files.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of files.
    pub fn files(&self) -> usize {
        self.listing.files()
    }

    /// Returns the content of all files, one after the other. The stream ends with an error that names the file when
    /// its length has changed.
    pub fn content(&self) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        let files = self.files.clone();
        futures::stream::try_unfold(
            (files, None::<(PathBuf, tokio::fs::File, u64)>),
            async |(mut files, mut open)| {
                let named = |path: &Path, error: io::Error| {
                    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
                };
                // Filled from several small files: an HTTP/2 server closes a connection that sends too many small frames.
                let mut chunk = Vec::with_capacity(CHUNK_BYTES);
                loop {
                    let Some((path, mut file, left)) = open.take() else {
                        let Some((path, bytes)) = files.pop_front() else {
                            if chunk.is_empty() {
                                return Ok(None);
                            }
                            return Ok(Some((Bytes::from(chunk), (files, None))));
                        };
                        let file = tokio::fs::File::open(&path)
                            .await
                            .map_err(|error| named(&path, error))?;
                        open = Some((path, file, bytes));
                        continue;
                    };
                    let changed = || {
                        named(
                            &path,
                            io::Error::other("it was changed while it was being shared"),
                        )
                    };
                    if left == 0 {
                        // Tries to read one more byte, to detect a file that has grown.
                        if file
                            .read(&mut [0])
                            .await
                            .map_err(|error| named(&path, error))?
                            > 0
                        {
                            return Err(changed());
                        }
                        continue;
                    }
                    let room = left.min((CHUNK_BYTES - chunk.len()) as u64);
                    let read = (&mut file)
                        .take(room)
                        .read_to_end(&mut chunk)
                        .await
                        .map_err(|error| named(&path, error))?;
                    if read == 0 {
                        return Err(changed());
                    }
                    open = Some((path, file, left - read as u64));
                    if chunk.len() == CHUNK_BYTES {
                        return Ok(Some((Bytes::from(chunk), (files, open))));
                    }
                }
            },
        )
    }

    /// Returns the encoded listing. `content` has the hash of the content, and is `None` when all files are empty.
    ///
    /// # Errors
    /// When the length of the content is not that of the files.
    pub fn listing(self, content: Option<Part>) -> Result<Vec<u8>, ListingError> {
        Listing {
            content,
            ..self.listing
        }
        .encode()
    }

    /// Returns the name under which it is shared.
    pub fn name(&self) -> String {
        shown(&self.listing.name)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::symlink;

    use futures::{StreamExt, TryStreamExt};

    use super::*;

    async fn content(packed: &Packed) -> io::Result<Vec<u8>> {
        let pieces: Vec<Bytes> = packed.content().try_collect().await?;
        Ok(pieces.concat())
    }

    #[tokio::test]
    async fn a_folder_is_read_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        fs::create_dir_all(root.join("a/deep")).unwrap();
        for (name, content) in [
            ("a/z", "third"),
            ("a/deep/x", "second"),
            ("a-", "last"),
            ("a/deep/0", ""),
            ("0", "first"),
        ] {
            fs::write(root.join(name), content).unwrap();
        }
        symlink("../0", root.join("a/link")).unwrap();
        // A link is followed when it is the shared path itself.
        symlink("root", dir.path().join("alias")).unwrap();
        let packed = Packed::look(&dir.path().join("alias"), "named").unwrap();
        let all = content(&packed).await.unwrap();
        assert_eq!(all, b"firstsecondthirdlast");
        assert_eq!(
            packed.content().count().await,
            1,
            "small files are sent in one chunk"
        );
        assert_eq!(
            (packed.bytes(), packed.files(), packed.name()),
            (20, 5, "named".to_owned())
        );
        let hash = blixard_core::BlobHash([1; 32]);
        let listing =
            Listing::decode(&packed.listing(Some(Part { hash, bytes: 20 })).unwrap()).unwrap();
        let paths: Vec<String> = listing
            .entries
            .iter()
            .map(|entry| shown(&entry.path))
            .collect();
        assert_eq!(
            paths,
            [
                "", "0", "a", "a/deep", "a/deep/0", "a/deep/x", "a/link", "a/z", "a-"
            ]
        );
    }

    #[tokio::test]
    async fn files_that_cannot_be_shared_are_reported_and_not_omitted() {
        let dir = tempfile::tempdir().unwrap();
        let look = || Packed::look(dir.path(), "x").unwrap_err().to_string();
        let path = dir.path().join("odd");
        symlink("/etc/passwd", &path).unwrap();
        assert!(
            look().contains("odd is a link to /etc/passwd"),
            "{}",
            look()
        );
        fs::remove_file(&path).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(&path).unwrap();
        assert!(look().contains("odd is a socket"), "{}", look());
        assert!(
            Packed::look(&dir.path().join("nothing"), "x")
                .unwrap_err()
                .to_string()
                .contains("nothing")
        );
        let file = dir.path().join("file");
        fs::write(&file, "x").unwrap();
        assert!(
            Packed::look(&file, "a/b")
                .unwrap_err()
                .to_string()
                .contains("is not a valid path")
        );
    }

    #[tokio::test]
    async fn a_file_that_changes_while_it_is_shared_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "12345").unwrap();
        let packed = Packed::look(&file, "x").unwrap();
        for other in ["123", "1234567"] {
            fs::write(&file, other).unwrap();
            let error = content(&packed).await.unwrap_err().to_string();
            assert!(error.contains("file: it was changed"), "{error}");
        }
    }
}
