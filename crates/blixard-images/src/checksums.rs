//! SHA-256 and SHA-512 hashes as publishers list them, and the search for the line about a file.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use anyhow::bail;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use sha2::{Digest, Sha256, Sha512};

/// Hash of a file. Its length tells the algorithm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Checksum(Vec<u8>);

impl Checksum {
    /// Parses a hash in hexadecimal, also after `sha256:` or `sha512=`.
    fn parse(text: &str) -> Option<Self> {
        let (algorithm, hash) = text.split_once([':', '=']).unwrap_or(("sha256", text));
        let bytes = HEXLOWER_PERMISSIVE.decode(hash.as_bytes()).ok()?;
        (is_supported(algorithm) && matches!(bytes.len(), 32 | 64)).then_some(Self(bytes))
    }

    /// Returns `None` if the file has one of the `expected` hashes. Otherwise returns its real hash and an expected
    /// hash of the same algorithm, for the error message.
    pub(crate) fn mismatch(expected: &[Self], path: &Path) -> io::Result<Option<(Self, Self)>> {
        let mut mismatch = None;
        for bytes in [64, 32] {
            let Some(first) = expected.iter().find(|hash| hash.0.len() == bytes) else {
                continue;
            };
            let found = if bytes == 32 {
                hash::<Sha256>(File::open(path)?)
            } else {
                hash::<Sha512>(File::open(path)?)
            }?;
            if expected.contains(&found) {
                return Ok(None);
            }
            mismatch = Some((found, first.clone()));
        }
        Ok(mismatch)
    }
}

/// Returns true for a name of SHA-256 or SHA-512. The length of a hash is not enough, because BLAKE2 and SHA-3 hashes
/// have the same lengths.
fn is_supported(algorithm: &str) -> bool {
    let name = algorithm.trim().to_ascii_lowercase().replace('-', "");
    matches!(
        name.trim_end_matches("sum"),
        "sha256" | "sha512" | "sha2256" | "sha2512"
    )
}

fn hash<D: Digest>(mut content: impl Read) -> io::Result<Checksum> {
    let mut hasher = D::new();
    let mut buffer = vec![0; 1 << 20];
    loop {
        match content.read(&mut buffer)? {
            0 => return Ok(Checksum(hasher.finalize().to_vec())),
            got => hasher.update(&buffer[..got]),
        }
    }
}

impl std::fmt::Display for Checksum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

/// Line of a list. The path is empty for a bare hash.
struct Line {
    path: Vec<String>,
    hash: Checksum,
}

impl Line {
    fn parse(line: &str) -> Option<Self> {
        // `sha256sum` marks a line with a backslash if it has escaped the name.
        let line =
            Some(line.trim().trim_start_matches('\\')).filter(|line| !line.starts_with('#'))?;
        let (first, after_first) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        let (before_last, last) = line.rsplit_once(char::is_whitespace).unwrap_or(("", line));
        let tagged = line
            .split_once('(')
            .and_then(|(tag, rest)| Some((tag, rest.rsplit_once(')')?)));

        let (name, hash) = match (Checksum::parse(first), tagged) {
            // `HASH  NAME` or `HASH *NAME`; Debian's own lists have the size in between.
            (Some(hash), _) => {
                let sized = after_first
                    .trim()
                    .split_once(' ')
                    .filter(|(size, _)| size.parse::<u64>().is_ok());
                let is_sized =
                    !after_first.starts_with([' ', '*']) || after_first.starts_with("  ");
                (
                    sized
                        .filter(|_| is_sized)
                        .map_or(after_first, |(_, name)| name),
                    hash,
                )
            }
            // `SHA256 (NAME) = HASH`, or without spaces from OpenSSL.
            (None, Some((tag, (name, rest)))) if rest.trim().starts_with('=') => (
                name,
                Checksum::parse(rest.trim()[1..].trim()).filter(|_| is_supported(tag))?,
            ),
            // `SHA256: HASH`
            (None, _) if is_supported(before_last.trim_end_matches([':', '=', ' '])) => {
                ("", Checksum::parse(last)?)
            }
            // `NAME HASH` or `NAME: HASH`
            (None, _) => (
                before_last.trim_end_matches([':', '=', ' ']),
                Checksum::parse(last)?,
            ),
        };

        let names = name
            .trim()
            .trim_start_matches('*')
            .split(['/', '\\'])
            .filter(|name| !matches!(*name, "" | "." | "-"));
        Some(Self {
            path: names.map(str::to_owned).collect(),
            hash,
        })
    }
}

/// Hashes of which a file must have one.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Expected {
    /// There are several hashes if the list has lines of several algorithms for the file, without naming the
    /// algorithms.
    pub(crate) hashes: Vec<Checksum>,
    /// Path of the chosen line, if it differs from the file's path, so that the line may be about another file.
    pub(crate) listed_as: Option<String>,
}

/// List of hashes.
pub(crate) struct List {
    lines: Vec<Line>,
    /// Folder on the server to which the paths are relative.
    folder: Vec<String>,
}

impl List {
    /// Returns `None` if the text has no usable hash.
    pub(crate) fn parse(text: &str, folder: Vec<String>) -> Option<Self> {
        let lines: Vec<Line> = text.split(['\n', '\r']).filter_map(Line::parse).collect();
        (!lines.is_empty()).then_some(Self { lines, folder })
    }

    /// Finds the hashes of a file. `paths` are those under which its server knows it, the requested one first.
    pub(crate) fn find(&self, paths: &[Vec<String>]) -> anyhow::Result<Expected> {
        let listed: BTreeSet<&[String]> = self.lines.iter().map(|line| &line.path[..]).collect();
        let expected = |chosen: &[String], is_certain: bool| Expected {
            hashes: self
                .lines
                .iter()
                .filter(|line| line.path == chosen)
                .map(|line| line.hash.clone())
                .collect(),
            listed_as: (!is_certain && !chosen.is_empty()).then(|| chosen.join("/")),
        };

        let mut ambiguous = None;
        for path in paths {
            let best = listed
                .iter()
                .map(|listed| self.likeness(listed, path))
                .max()
                .unwrap_or_default();
            let mut likest = listed
                .iter()
                .filter(|listed| best.names > 0 && self.likeness(listed, path) == best);
            match (likest.next(), likest.next()) {
                (Some(only), None) => return Ok(expected(only, best.names == only.len())),
                (Some(first), Some(second)) => {
                    ambiguous = Some((first.join("/"), second.join("/")))
                }
                (None, _) => {}
            }
        }

        let file = paths
            .first()
            .and_then(|path| path.last())
            .map_or("", String::as_str);
        match (ambiguous, listed.first()) {
            (Some((first, second)), _) => {
                bail!(
                    "the list of checksums has several {file}, such as {first} and {second}; give --checksum the right hash"
                )
            }
            // Publishers link `latest` to a file with a date, and the list has only that name.
            (None, Some(only)) if listed.len() == 1 => Ok(expected(only, false)),
            (None, _) => bail!("the list of checksums has no SHA-256 or SHA-512 hash of {file}"),
        }
    }

    fn likeness(&self, listed: &[String], path: &[String]) -> Likeness {
        let names = listed
            .iter()
            .rev()
            .zip(path.iter().rev())
            .take_while(|(own, other)| own == other)
            .count();
        Likeness {
            is_same_file: path.strip_prefix(&self.folder[..]) == Some(listed),
            names,
            is_whole: names == listed.len(),
        }
    }
}

/// Similarity of a listed path to that of a file. Earlier fields weigh more.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Likeness {
    is_same_file: bool,
    /// Number of equal components at the ends of both paths.
    names: usize,
    /// True if these components are the whole listed path.
    is_whole: bool,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Returns the first byte of each hash that a list in `folder` has for the file at `path`.
    fn find(list: &str, folder: &str, path: &str) -> Result<Vec<u8>, String> {
        let split = |path: &str| path.split_terminator('/').map(str::to_owned).collect();
        let text = list
            .replace("OWN", &"a".repeat(128))
            .replace("OTHER", &"b".repeat(64))
            .replace("MD", &"c".repeat(32));
        let found = List::parse(&text, split(folder))
            .ok_or("empty")?
            .find(&[split(path)]);
        Ok(found
            .map_err(|error| error.to_string())?
            .hashes
            .iter()
            .map(|hash| hash.0[0])
            .collect())
    }

    #[test]
    fn lists_of_all_usual_forms_are_read() {
        for list in [
            "OTHER  disk.raw\r\nOWN  1 (a).qcow2\r\n",
            "OTHER *1 (a).qcow2.xz\nOWN *./1 (a).qcow2\n",
            "-----BEGIN PGP SIGNED MESSAGE-----\n# 1 (a).qcow2: 7 bytes\nSHA256 (a) = OTHER\nSHA512 (1 (a).qcow2) = OWN",
            "SHA2-256(a)= OTHER\nSHA2-512(1 (a).qcow2)= OWN",
            "BLAKE2b (1 (a).qcow2) = OTHER\nSHA3-256 (1 (a).qcow2) = OTHER\nSHA512 (1 (a).qcow2) = OWN",
            "# md5\nMD  1 (a).qcow2\n# SHA512 HASH\nOWN  1 (a).qcow2\n",
            " OTHER 12 a\n OWN 7 1 (a).qcow2",
            "a: OTHER\n1 (a).qcow2: OWN",
            "OTHER  a\n\\OWN  out\\\\1 (a).qcow2",
            "OWN  disk-20260101.qcow2\n",
            "OWN  -\n",
            "sha512:OWN",
            "SHA512: OWN",
        ] {
            assert_eq!(find(list, "", "1 (a).qcow2"), Ok(vec![0xaa]), "{list}");
        }
        assert_eq!(
            find("# BLAKE2B\nOTHER  d\n# SHA512\nOWN  d", "", "d"),
            Ok(vec![0xbb, 0xaa])
        );
        assert!(
            find("OTHER  a\nOWN  b\n", "", "d")
                .unwrap_err()
                .contains("no SHA-256 or SHA-512 hash of d")
        );
        assert_eq!(find("MD  d\nNot found", "", "d"), Err("empty".to_owned()));
    }

    #[test]
    fn the_folder_decides_among_files_of_one_name() {
        for (list, folder) in [
            ("OTHER  ./bios/d\nOWN  ./uefi/d", "v1/"),
            ("OTHER  d\nOWN  uefi/d", "v1/"),
            ("OTHER  d\nOWN  uefi/d", "elsewhere/"),
            ("OTHER  uefi/d\nOWN  d", "v1/uefi/"),
            ("OTHER  old/d\nOWN  d", "elsewhere/"),
            ("OTHER  /build/bios/d\nOWN  /build/uefi/d", "v1/"),
        ] {
            assert_eq!(
                find(list, folder, "v1/uefi/d"),
                Ok(vec![0xaa]),
                "{list} in {folder}"
            );
        }
        assert!(
            find("OTHER  a/d\nOWN  b/d", "", "d")
                .unwrap_err()
                .contains("several d, such as a/d and b/d")
        );
    }
}
