//! Reads the entries of a tar archive, as Docker, buildah and GNU tar write them.
//!
//! The package `tar` decodes the fields of a header. Its reader is not used, because that keeps extended headers of any
//! size in memory, and fails on attributes that have a line feed in their value.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};

use anyhow::{Context, bail, ensure};
use mkext4::SpecialKind;
use tar::{EntryType, Header};

const BLOCK_BYTES: usize = 512;
/// Bytes of a header that hold its checksum.
const CHECKSUM: std::ops::Range<usize> = 148..156;
/// Most bytes of all extended headers of one entry, and their highest number.
const EXTENSION_BYTES_MAX: u64 = 256 << 10;
const EXTENSIONS_MAX: usize = 8;
/// Maximum total size of the extended headers of an archive. Without this limit, records that the reader ignores would
/// count against no limit.
const ALL_EXTENSIONS_MIB_MAX: u64 = 256;
/// Longest path on Linux.
const PATH_BYTES_MAX: usize = 4095;
/// Latest time that ext4 can store, in the year 2446.
const SECONDS_MAX: i64 = (3 << 32) + i32::MAX as i64;
const ATTRIBUTE_PREFIX: &str = "SCHILY.xattr.";
/// Most memory of a decompressor. The highest level of `xz` needs 65 MiB.
const WINDOW_KIB_MAX: u32 = 128 << 10;

/// Everything of a file but its name and content.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Metadata {
    pub(crate) mode: u16,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Time of the last change, in seconds and nanoseconds.
    pub(crate) mtime: (i64, u32),
    /// Extended attributes, by their names.
    pub(crate) attributes: BTreeMap<String, Vec<u8>>,
}

impl Metadata {
    /// Returns the metadata of a file of root, without a time.
    pub(crate) fn with_mode(mode: u16) -> Self {
        Self {
            mode,
            ..Self::default()
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum EntryKind {
    Folder,
    File { bytes: u64 },
    Link(String),
    HardLink(String),
    Special(SpecialKind),
}

pub(crate) struct Entry {
    pub(crate) path: String,
    pub(crate) metadata: Metadata,
    pub(crate) kind: EntryKind,
}

/// Reader of entries. As a [`Read`], it returns the content of the last entry.
pub(crate) struct Archive<R> {
    input: R,
    unread_bytes: u64,
    padding_bytes: u64,
    all_extension_bytes: u64,
}

/// Fields of the extended headers before an entry.
type Extensions = BTreeMap<String, Vec<u8>>;

/// Returns the content of a file that may be compressed. Media types are often wrong, so its first bytes decide.
pub(crate) fn decompressed<'a>(file: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut input = BufReader::with_capacity(64 << 10, file);
    Ok(match input.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
        // zstd. The second pattern is a skippable frame, with which a stream may begin.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(zstd::stream::read::Decoder::with_buffer(input)?)
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Box::new(lzma_rust2::XzReader::new_mem_limit(
            input,
            true,
            WINDOW_KIB_MAX,
        )),
        _ => Box::new(input),
    })
}

impl<R: Read> Archive<R> {
    pub(crate) fn new(input: R) -> Self {
        Self {
            input,
            unread_bytes: 0,
            padding_bytes: 0,
            all_extension_bytes: 0,
        }
    }

    /// Returns the next entry, or none at the end.
    pub(crate) fn next_entry(&mut self) -> anyhow::Result<Option<Entry>> {
        let mut extensions = Extensions::new();
        let mut extension_bytes = 0_u64;
        for _ in 0..=EXTENSIONS_MAX {
            let Some(header) = self.next_header()? else {
                return Ok(None);
            };
            let kind = header.entry_type();
            let is_extension = kind.is_pax_local_extensions()
                || kind.is_pax_global_extensions()
                || kind.is_gnu_longname()
                || kind.is_gnu_longlink();
            if !is_extension {
                let entry = entry_of(&header, extensions)?;
                if let EntryKind::File { bytes } = entry.kind {
                    self.begin_content(bytes);
                }
                return Ok(Some(entry));
            }

            let bytes = header.entry_size()?;
            extension_bytes = extension_bytes.saturating_add(bytes);
            ensure!(
                extension_bytes <= EXTENSION_BYTES_MAX,
                "the headers of a file have more than {EXTENSION_BYTES_MAX} bytes"
            );
            self.all_extension_bytes += bytes;
            ensure!(
                self.all_extension_bytes <= ALL_EXTENSIONS_MIB_MAX << 20,
                "its extended headers have more than {ALL_EXTENSIONS_MIB_MAX} MiB"
            );

            self.begin_content(bytes);
            let mut content = Vec::new();
            self.read_to_end(&mut content)?;
            extend(&mut extensions, kind, content)?;
        }
        bail!("a file has more than {EXTENSIONS_MAX} extended headers")
    }

    fn begin_content(&mut self, bytes: u64) {
        self.unread_bytes = bytes;
        self.padding_bytes = bytes.wrapping_neg() % BLOCK_BYTES as u64;
    }

    fn next_header(&mut self) -> anyhow::Result<Option<Header>> {
        io::copy(self, &mut io::sink())?;
        // umoci ends some layers right after the content of their last file.
        let padding = std::mem::take(&mut self.padding_bytes);
        io::copy(&mut self.input.by_ref().take(padding), &mut io::sink())?;

        let mut block = Vec::with_capacity(BLOCK_BYTES);
        self.input
            .by_ref()
            .take(BLOCK_BYTES as u64)
            .read_to_end(&mut block)?;
        if block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        ensure!(block.len() == BLOCK_BYTES, "it ends within a header");

        let header = Header::from_byte_slice(&block).clone();
        block[CHECKSUM].fill(b' ');
        let sum: u32 = block.iter().copied().map(u32::from).sum();
        ensure!(
            header.cksum().is_ok_and(|stated| stated == sum),
            "it is no tar archive, or a header is damaged"
        );
        Ok(Some(header))
    }
}

impl<R: Read> Read for Archive<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread_bytes == 0 || buffer.is_empty() {
            return Ok(0);
        }
        match self.input.by_ref().take(self.unread_bytes).read(buffer)? {
            0 => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "it ends within a file",
            )),
            bytes => {
                self.unread_bytes -= bytes as u64;
                Ok(bytes)
            }
        }
    }
}

fn extend(
    extensions: &mut Extensions,
    kind: EntryType,
    mut content: Vec<u8>,
) -> anyhow::Result<()> {
    if kind.is_gnu_longname() || kind.is_gnu_longlink() {
        if let Some(end) = content.iter().position(|byte| *byte == 0) {
            content.truncate(end);
        }
        let key = if kind.is_gnu_longname() {
            "path"
        } else {
            "linkpath"
        };
        extensions.insert(key.to_owned(), content);
    } else if kind.is_pax_local_extensions() {
        let mut rest = &content[..];
        while !rest.is_empty() {
            let (key, value) = next_record(&mut rest).context("an extended header is damaged")?;
            extensions.insert(key.to_owned(), value.to_vec());
        }
    }
    Ok(())
}

/// Takes a record of the form `LENGTH KEY=VALUE\n`, whose length counts all of it.
fn next_record<'a>(rest: &mut &'a [u8]) -> Option<(&'a str, &'a [u8])> {
    let digits = rest.iter().position(|byte| *byte == b' ')?;
    let length = std::str::from_utf8(&rest[..digits]).ok()?.parse().ok()?;
    let (record, after) = rest.split_at_checked(length)?;
    *rest = after;

    let pair = record.get(digits + 1..)?.strip_suffix(b"\n")?;
    let key_bytes = pair.iter().position(|byte| *byte == b'=')?;
    Some((
        std::str::from_utf8(&pair[..key_bytes]).ok()?,
        &pair[key_bytes + 1..],
    ))
}

fn entry_of(header: &Header, mut extensions: Extensions) -> anyhow::Result<Entry> {
    let path = path_of(
        extensions
            .remove("path")
            .unwrap_or_else(|| header.path_bytes().into_owned()),
    )?;
    let kind = kind_of(header, &extensions, &path).with_context(|| format!("{path:?}"))?;
    let metadata = metadata_of(header, &extensions).with_context(|| format!("{path:?}"))?;
    Ok(Entry {
        path,
        metadata,
        kind,
    })
}

fn path_of(bytes: Vec<u8>) -> anyhow::Result<String> {
    ensure!(
        bytes.len() <= PATH_BYTES_MAX,
        "a path has more than {PATH_BYTES_MAX} bytes"
    );
    match String::from_utf8(bytes) {
        Ok(path) => Ok(path),
        Err(error) => bail!(
            "the path {:?} is not UTF-8",
            String::from_utf8_lossy(error.as_bytes())
        ),
    }
}

/// Returns the number in an extended header, or else that in the header itself.
fn number(extensions: &Extensions, key: &str, in_header: io::Result<u64>) -> anyhow::Result<u64> {
    let number = match extensions.get(key) {
        Some(text) => String::from_utf8_lossy(text).parse().ok(),
        None => in_header.ok(),
    };
    number.with_context(|| format!("its {key} is no number"))
}

fn link_target(header: &Header, extensions: &Extensions) -> anyhow::Result<String> {
    match extensions.get("linkpath") {
        Some(target) => path_of(target.clone()),
        None => path_of(header.link_name_bytes().unwrap_or_default().into_owned()),
    }
}

fn kind_of(header: &Header, extensions: &Extensions, path: &str) -> anyhow::Result<EntryKind> {
    let is_sparse = extensions.keys().any(|key| key.starts_with("GNU.sparse."));
    ensure!(
        !is_sparse && !header.entry_type().is_gnu_sparse(),
        "sparse files are not supported"
    );
    Ok(match header.entry_type() {
        EntryType::Directory => EntryKind::Folder,
        // The first versions of tar had no type for folders.
        EntryType::Regular if path.ends_with('/') => EntryKind::Folder,
        EntryType::Regular | EntryType::Continuous => EntryKind::File {
            bytes: number(extensions, "size", header.entry_size())?,
        },
        EntryType::Symlink => EntryKind::Link(link_target(header, extensions)?),
        EntryType::Link => EntryKind::HardLink(link_target(header, extensions)?),
        EntryType::Char => EntryKind::Special(SpecialKind::Char {
            major: header.device_major()?.unwrap_or_default(),
            minor: header.device_minor()?.unwrap_or_default(),
        }),
        EntryType::Block => EntryKind::Special(SpecialKind::Block {
            major: header.device_major()?.unwrap_or_default(),
            minor: header.device_minor()?.unwrap_or_default(),
        }),
        EntryType::Fifo => EntryKind::Special(SpecialKind::Fifo),
        other => bail!("its type {:?} is unknown", char::from(other.as_byte())),
    })
}

fn owner_id(extensions: &Extensions, key: &str, in_header: io::Result<u64>) -> anyhow::Result<u32> {
    // Some programs leave the owner's fields empty.
    let id = number(extensions, key, in_header.or(Ok(0)))?;
    u32::try_from(id)
        .ok()
        .with_context(|| format!("its {key} is too large"))
}

fn metadata_of(header: &Header, extensions: &Extensions) -> anyhow::Result<Metadata> {
    let attributes = extensions.iter().filter_map(|(key, value)| {
        Some((
            key.strip_prefix(ATTRIBUTE_PREFIX)?.to_owned(),
            value.clone(),
        ))
    });
    let exact_time = extensions.get("mtime").and_then(|text| time_of(text));
    let whole_seconds = header
        .mtime()
        .ok()
        .and_then(|seconds| i64::try_from(seconds).ok());
    let (seconds, nanoseconds) = exact_time.unwrap_or((whole_seconds.unwrap_or(0), 0));
    Ok(Metadata {
        mode: (header.mode()? & 0o7777) as u16,
        uid: owner_id(extensions, "uid", header.uid())?,
        gid: owner_id(extensions, "gid", header.gid())?,
        mtime: (seconds.clamp(0, SECONDS_MAX), nanoseconds),
        attributes: attributes.collect(),
    })
}

/// Reads a time such as `1700000000.25`.
fn time_of(text: &[u8]) -> Option<(i64, u32)> {
    let text = std::str::from_utf8(text).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    Some((
        seconds.parse().ok()?,
        format!("{fraction:0<9.9}").parse().ok()?,
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn ignored_headers_count_for_the_whole_archive() {
        let mut builder = tar::Builder::new(Vec::new());
        for (kind, bytes) in [
            (EntryType::XGlobalHeader, EXTENSION_BYTES_MAX),
            (EntryType::Regular, 0),
        ] {
            let mut header = Header::new_ustar();
            header.set_entry_type(kind);
            header.set_mode(0o644);
            header.set_size(bytes);
            let content = io::repeat(b'a').take(bytes);
            builder.append_data(&mut header, "a", content).unwrap();
        }
        let one_file = &builder.get_ref()[..];

        let mut archive = Archive::new(one_file);
        for _ in 0..(ALL_EXTENSIONS_MIB_MAX << 20) / EXTENSION_BYTES_MAX {
            assert!(archive.next_entry().unwrap().is_some());
            archive.input = one_file;
        }
        let error = archive.next_entry().err().unwrap();
        assert!(error.to_string().contains("more than 256 MiB"), "{error}");
    }
}
