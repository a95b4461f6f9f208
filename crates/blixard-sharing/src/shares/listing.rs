//! Listing of a share: the names, modes and lengths of its files, and the blob that holds their content, one file after
//! the other.
//!
//! The ticket contains the hash of the encoded listing. So a client gets exactly what was shared, regardless of which
//! node sends it. The author of a listing is still not trusted: the whole listing is checked before any file is
//! created. No path leads out of the shared folder, and none goes through a link.

use std::collections::HashSet;

use blixard_core::{BlobHash, Part};
use serde::{Deserialize, Serialize};

/// Version of the encoding, which is its first byte.
const FORMAT: u8 = 1;
/// Limit on the length of an encoded listing. It suffices for `ENTRIES_MAX` entries with paths of 150 bytes.
pub const LISTING_BYTES_MAX: usize = 16 << 20;
/// Limit on the entries of a share. Each becomes a file, a folder or a link, and takes memory on both sides.
pub const ENTRIES_MAX: usize = 100_000;
/// Length of the longest file name in Linux.
const NAME_BYTES_MAX: usize = 255;
/// Length of the longest path in Linux, without the NUL byte at its end.
const PATH_BYTES_MAX: usize = 4095;
/// Mode bits that are kept: the permissions to read, write and execute, but not setuid, setgid and sticky.
pub(super) const MODE_BITS: u32 = 0o777;

/// Kind of an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// A folder. Its content follows it.
    Folder,
    /// A file with its length in bytes.
    File(u64),
    /// A symbolic link with its target within the share.
    Link(Vec<u8>),
}

/// A file, a folder or a link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Path below the shared folder, as Linux stores it. Empty for the shared file or folder itself.
    pub path: Vec<u8>,
    /// Permissions to read, write and execute. 0 for a link, which has none of its own.
    pub mode: u32,
    /// Kind of the entry.
    pub kind: Kind,
}

/// Content of a share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// Name of the share.
    pub name: Vec<u8>,
    /// The shared file or folder itself, then its content, sorted by the components of the paths.
    pub entries: Vec<Entry>,
    /// Blob with the content of all files in this order. `None` when all files are empty.
    pub content: Option<Part>,
}

/// Reason why a listing is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ListingError {
    /// The listing has too many bytes or entries.
    #[error(
        "it is too long: a share has at most {ENTRIES_MAX} files, folders and links, with at most {LISTING_BYTES_MAX} bytes of names"
    )]
    TooLong,
    /// A newer version has written the listing.
    #[error("its format {0} is newer than this version of Blixard: upgrade Blixard")]
    Format(u8),
    /// The listing cannot be decoded.
    #[error("it cannot be read")]
    Unreadable,
    /// The first entry is not the shared file or folder.
    #[error("its first entry is not the shared file or folder")]
    NoRoot,
    /// A name or path is not valid, or leads out of the share.
    #[error("{0:?} is not a valid path within a share")]
    Path(String),
    /// A path occurs twice, or is not in order.
    #[error("{0:?} is a duplicate, or not in order")]
    Order(String),
    /// The parent of a path is not a folder of the share.
    #[error("the parent of {0:?} is not a folder of the share")]
    NoFolder(String),
    /// A mode has bits other than the permissions.
    #[error("{0:?} has an invalid mode")]
    Mode(String),
    /// A link may lead out of the share.
    #[error("the link {0:?} leads to {1:?}, which may be outside of the share")]
    Link(String, String),
    /// The lengths of the files do not add up to that of the content.
    #[error("the lengths of its files do not match that of its content")]
    Length,
}

/// Converts a path to readable text.
pub(super) fn shown(path: &[u8]) -> String {
    String::from_utf8_lossy(path).into_owned()
}

fn parts(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
}

fn is_name(name: &[u8]) -> bool {
    let length = 1..=NAME_BYTES_MAX;
    length.contains(&name.len())
        && name != b"."
        && name != b".."
        && !name.contains(&b'/')
        && !name.contains(&0)
}

/// Checks that a link leads to a path within the share, regardless of the other links. It may first go up, but no
/// further than the shared folder, and then only down. A `..` after a name could pass through another link and lead
/// anywhere.
fn stays_inside(path: &[u8], target: &[u8]) -> bool {
    let depth = parts(path).count() - 1;
    let ups = parts(target).take_while(|part| *part == b"..").count();
    let mut down = parts(target)
        .skip(ups)
        .filter(|part| *part != b"." && !part.is_empty());
    let is_relative = !target.is_empty() && !target.starts_with(b"/");
    is_relative && target.len() <= PATH_BYTES_MAX && ups <= depth && down.all(is_name)
}

impl Listing {
    /// Decodes a listing and checks it.
    ///
    /// # Errors
    /// When the listing cannot be decoded or is not valid.
    pub fn decode(bytes: &[u8]) -> Result<Self, ListingError> {
        if bytes.len() > LISTING_BYTES_MAX {
            return Err(ListingError::TooLong);
        }
        let (format, content) = bytes.split_first().ok_or(ListingError::Unreadable)?;
        if *format != FORMAT {
            return Err(ListingError::Format(*format));
        }
        // An encoded entry takes only three bytes, but far more in memory. So the number of entries is checked first.
        let counted = postcard::take_from_bytes::<(&[u8], usize)>(content);
        let ((_name, entries), _) = counted.map_err(|_| ListingError::Unreadable)?;
        if entries > ENTRIES_MAX {
            return Err(ListingError::TooLong);
        }
        let (listing, rest) =
            postcard::take_from_bytes::<Self>(content).map_err(|_| ListingError::Unreadable)?;
        if !rest.is_empty() {
            return Err(ListingError::Unreadable);
        }
        listing.check()?;
        Ok(listing)
    }

    /// Encodes the listing.
    ///
    /// # Errors
    /// When `decode` would refuse it.
    pub fn encode(&self) -> Result<Vec<u8>, ListingError> {
        self.check()?;
        let bytes =
            postcard::to_vec(&(FORMAT, self)).expect("plain data always encodes into memory");
        if bytes.len() > LISTING_BYTES_MAX {
            Err(ListingError::TooLong)
        } else {
            Ok(bytes)
        }
    }

    /// Returns the hash of an encoded listing.
    pub fn hash(encoded: &[u8]) -> BlobHash {
        BlobHash(*blake3::hash(encoded).as_bytes())
    }

    /// Returns the total bytes of all files.
    pub fn bytes(&self) -> u64 {
        self.content.map_or(0, |content| content.bytes)
    }

    /// Returns the number of files.
    pub fn files(&self) -> usize {
        self.entries
            .iter()
            .filter(|entry| matches!(entry.kind, Kind::File(_)))
            .count()
    }

    /// Returns true when the share is a folder.
    pub fn is_folder(&self) -> bool {
        self.entries
            .first()
            .is_some_and(|entry| entry.kind == Kind::Folder)
    }

    fn check(&self) -> Result<(), ListingError> {
        if self.entries.len() > ENTRIES_MAX {
            return Err(ListingError::TooLong);
        }
        if !is_name(&self.name) {
            return Err(ListingError::Path(shown(&self.name)));
        }
        let (root, inner) = self.entries.split_first().ok_or(ListingError::NoRoot)?;
        if !root.path.is_empty() || matches!(root.kind, Kind::Link(_)) {
            return Err(ListingError::NoRoot);
        }

        let mut folders: HashSet<&[u8]> = HashSet::new();
        if root.kind == Kind::Folder {
            folders.insert(b"");
        }
        let mut before: Option<&Entry> = None;
        for entry in inner {
            let path = &entry.path;
            if path.len() > PATH_BYTES_MAX || !parts(path).all(is_name) {
                return Err(ListingError::Path(shown(path)));
            }
            if before.is_some_and(|before| parts(&before.path).ge(parts(path))) {
                return Err(ListingError::Order(shown(path)));
            }
            before = Some(entry);

            let parent_bytes = path.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
            if !folders.contains(&path[..parent_bytes]) {
                return Err(ListingError::NoFolder(shown(path)));
            }
            match &entry.kind {
                Kind::Folder => drop(folders.insert(&entry.path)),
                Kind::File(_) => {}
                Kind::Link(target) if stays_inside(&entry.path, target) && !target.contains(&0) => {
                }
                Kind::Link(target) => return Err(ListingError::Link(shown(path), shown(target))),
            }
        }

        if let Some(entry) = self
            .entries
            .iter()
            .find(|entry| entry.mode & !MODE_BITS != 0)
        {
            return Err(ListingError::Mode(shown(&entry.path)));
        }

        let bytes = self
            .entries
            .iter()
            .try_fold(0u64, |sum, entry| match entry.kind {
                Kind::File(bytes) => sum.checked_add(bytes),
                Kind::Folder | Kind::Link(_) => Some(sum),
            });
        // Empty content has no blob.
        let has_empty_blob = self.content.is_some_and(|content| content.bytes == 0);
        if bytes == Some(self.bytes()) && !has_empty_blob {
            Ok(())
        } else {
            Err(ListingError::Length)
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(path: &[u8], kind: Kind) -> Entry {
        let mode = if matches!(kind, Kind::Link(_)) {
            0
        } else {
            0o640
        };
        Entry {
            path: path.to_vec(),
            mode,
            kind,
        }
    }

    fn folder(inner: impl IntoIterator<Item = Entry>) -> Listing {
        let entries: Vec<Entry> = std::iter::once(entry(b"", Kind::Folder))
            .chain(inner)
            .collect();
        let bytes = |entry: &Entry| {
            if let Kind::File(bytes) = entry.kind {
                bytes
            } else {
                0
            }
        };
        let bytes = entries.iter().map(bytes).fold(0, u64::wrapping_add);
        let content = (bytes > 0).then_some(Part {
            hash: BlobHash([7; 32]),
            bytes,
        });
        Listing {
            name: b"stuff".to_vec(),
            entries,
            content,
        }
    }

    fn link(path: &str, target: &str) -> Entry {
        entry(path.as_bytes(), Kind::Link(target.as_bytes().to_vec()))
    }

    fn refused(listing: &Listing) -> ListingError {
        // `decode` must refuse the same listings as `encode`, because an attacker can write one without `encode`.
        let forged = postcard::to_vec(&(FORMAT, listing)).unwrap();
        let refusal = Listing::decode(&forged).unwrap_err();
        assert_eq!(listing.encode().unwrap_err(), refusal);
        refusal
    }

    #[test]
    fn a_listing_round_trips() {
        let inner = [
            entry(b"a", Kind::Folder),
            entry(b"a/b", Kind::Folder),
            link("a/b/up", "../../c"),
            entry(b"a/x\xff", Kind::File(3)),
            // Sorted by path components: `a/` comes before `a-`, although `-` comes before `/`.
            entry(b"a-", Kind::File(0)),
            link("c", "a/b"),
        ];
        let listing = folder(inner);
        let encoded = listing.encode().unwrap();
        assert_eq!(Listing::decode(&encoded), Ok(listing.clone()));
        assert_eq!(
            (listing.bytes(), listing.files(), listing.is_folder()),
            (3, 2, true)
        );
        assert_eq!(
            Listing::decode(&[&encoded[..], &[0]].concat()),
            Err(ListingError::Unreadable)
        );
        assert_eq!(
            Listing::decode(&[&[FORMAT + 1], &encoded[1..]].concat()),
            Err(ListingError::Format(FORMAT + 1))
        );
        assert_eq!(Listing::decode(&[]), Err(ListingError::Unreadable));
        assert_eq!(
            Listing::decode(&vec![FORMAT; LISTING_BYTES_MAX + 1]),
            Err(ListingError::TooLong)
        );
    }

    #[test]
    fn paths_that_leave_the_share_are_rejected() {
        for path in [
            &b"/etc/passwd"[..],
            b"..",
            b"../x",
            b"a/../../x",
            b"a//b",
            b"a/",
            b".",
            b"a/.",
            b"x\0y",
            b"",
        ] {
            let listing = folder([entry(b"a", Kind::Folder), entry(path, Kind::File(1))]);
            let expected = match path {
                b"" => ListingError::Path(String::new()),
                path => ListingError::Path(shown(path)),
            };
            assert_eq!(refused(&listing), expected, "{path:?}");
        }
        for name in [&b".."[..], b".", b"", b"a/b", b"/a", b"a\0", &[b'a'; 256]] {
            assert!(
                matches!(
                    refused(&Listing {
                        name: name.to_vec(),
                        ..folder([])
                    }),
                    ListingError::Path(_)
                ),
                "{name:?}"
            );
        }
        let long = vec![b'a'; 256];
        assert!(matches!(
            refused(&folder([entry(&long, Kind::File(1))])),
            ListingError::Path(_)
        ));
    }

    #[test]
    fn entries_below_links_or_files_and_duplicates_are_rejected() {
        let through_link = folder([
            link("a", "b"),
            entry(b"a/x", Kind::File(1)),
            entry(b"b", Kind::Folder),
        ]);
        assert_eq!(
            refused(&through_link),
            ListingError::NoFolder("a/x".to_owned())
        );
        let through_file = folder([entry(b"a", Kind::File(1)), entry(b"a/x", Kind::File(1))]);
        assert_eq!(
            refused(&through_file),
            ListingError::NoFolder("a/x".to_owned())
        );
        let into_a_file = Listing {
            entries: vec![entry(b"", Kind::File(1)), entry(b"x", Kind::File(1))],
            ..folder([entry(b"x", Kind::File(2))])
        };
        assert_eq!(
            refused(&into_a_file),
            ListingError::NoFolder("x".to_owned())
        );
        let twice = folder([entry(b"a", Kind::File(1)), link("a", "b")]);
        assert_eq!(refused(&twice), ListingError::Order("a".to_owned()));
        let unsorted = folder([entry(b"b", Kind::File(1)), entry(b"a", Kind::File(1))]);
        assert_eq!(refused(&unsorted), ListingError::Order("a".to_owned()));
        let orphan = folder([entry(b"a/b", Kind::File(1))]);
        assert_eq!(refused(&orphan), ListingError::NoFolder("a/b".to_owned()));
    }

    #[test]
    fn links_cannot_leave_the_share_even_through_other_links() {
        for (path, target) in [
            ("l", "x"),
            ("l", "./x/y"),
            ("d/l", "../x"),
            ("d/l", ".."),
            ("d/l", "a//b/"),
            ("l", "."),
        ] {
            let listing = folder([entry(b"d", Kind::Folder), link(path, target)]);
            assert!(listing.encode().is_ok(), "{path} -> {target}");
        }
        for (path, target) in [
            ("l", "/etc"),
            ("l", ".."),
            ("l", "../x"),
            ("d/l", "../../x"),
            // Without links, this path would stay in the share. Through a link `s` to `.` it leaves the share.
            ("l", "s/../x"),
            ("d/l", "x/.."),
            ("l", ""),
            ("l", "a\0b"),
        ] {
            let listing = folder([entry(b"d", Kind::Folder), link(path, target)]);
            assert_eq!(
                refused(&listing),
                ListingError::Link(path.to_owned(), target.to_owned())
            );
        }
    }

    #[test]
    fn inconsistent_listings_are_rejected() {
        let file = |bytes| entry(b"x", Kind::File(bytes));
        let content = |bytes| {
            Some(Part {
                hash: BlobHash([7; 32]),
                bytes,
            })
        };
        for (files, content) in [
            (vec![file(3)], content(4)),
            (vec![file(3)], None),
            (vec![file(0)], content(0)),
            (vec![file(u64::MAX), entry(b"y", Kind::File(2))], content(1)),
        ] {
            assert_eq!(
                refused(&Listing {
                    content,
                    ..folder(files)
                }),
                ListingError::Length
            );
        }
        let entries = |entries| Listing {
            entries,
            ..folder([])
        };
        assert_eq!(refused(&entries(vec![])), ListingError::NoRoot);
        assert_eq!(refused(&entries(vec![link("", "x")])), ListingError::NoRoot);
        assert_eq!(
            refused(&entries(vec![entry(b"a", Kind::Folder)])),
            ListingError::NoRoot
        );
        let set_user = Entry {
            mode: 0o4755,
            ..file(0)
        };
        assert_eq!(
            refused(&folder([set_user])),
            ListingError::Mode("x".to_owned())
        );
        let many =
            (0..ENTRIES_MAX).map(|number| entry(format!("{number:06}").as_bytes(), Kind::File(0)));
        assert_eq!(refused(&folder(many)), ListingError::TooLong);
        // `decode` refuses the number before it reads any entry: this listing has none.
        let endless = postcard::to_vec(&(FORMAT, b"stuff".to_vec(), ENTRIES_MAX + 1)).unwrap();
        assert_eq!(Listing::decode(&endless), Err(ListingError::TooLong));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// The kernel finds no accepted path or link outside of the share.
        #[test]
        fn accepted_listings_stay_inside_the_share(
            names in prop::collection::vec(("[abs./]{1,7}", "[abs./]{1,7}", 0..3u8), 1..8),
        ) {
            let kind = |kind, target: &str| match kind {
                0 => Kind::Folder,
                1 => Kind::File(0),
                _ => Kind::Link(target.as_bytes().to_vec()),
            };
            let mut inner: Vec<Entry> =
                names.iter().map(|(path, target, number)| entry(path.as_bytes(), kind(*number, target))).collect();
            inner.sort_by(|a, b| parts(&a.path).cmp(parts(&b.path)));
            let listing = folder(inner);
            if listing.encode().is_err() {
                return Ok(());
            }
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().canonicalize().unwrap().join("root");
            for Entry { path, kind, .. } in &listing.entries {
                let path = root.join(std::str::from_utf8(path).unwrap());
                match kind {
                    Kind::Folder => std::fs::create_dir(path).unwrap(),
                    Kind::File(_) => std::fs::write(path, "").unwrap(),
                    Kind::Link(target) => {
                        std::os::unix::fs::symlink(std::str::from_utf8(target).unwrap(), path).unwrap();
                    }
                }
            }
            for entry in &listing.entries {
                let path = root.join(std::str::from_utf8(&entry.path).unwrap());
                if let Ok(real) = path.canonicalize() {
                    prop_assert!(real.starts_with(&root), "{} leads to {}", path.display(), real.display());
                }
            }
        }
    }
}
