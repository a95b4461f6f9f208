//! SHA-256 and SHA-512 hashes as publishers list them.

use std::collections::BTreeSet;
use std::io::{self, Read};

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use sha2::{Digest, Sha256, Sha512};

/// Expected hash of a file. Its length tells the algorithm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Checksum(Vec<u8>);

impl Checksum {
    /// Parses a hash in hexadecimal, also after `sha256:` or `sha512:`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let bytes = HEXLOWER_PERMISSIVE.decode(text.trim().rsplit(':').next()?.as_bytes()).ok()?;
        matches!(bytes.len(), 32 | 64).then_some(Self(bytes))
    }

    /// Finds the hash of a file in a list with lines as `sha256sum` writes them, with or without `--tag`. A list about one
    /// file need not name it: publishers link `latest` to a file with a date.
    pub(super) fn find(list: &str, file: &str) -> Option<Self> {
        let entry = |line: &'_ str| {
            let words: Vec<&str> = line.split([' ', '\t', '(', ')', '*']).filter(|word| !word.is_empty()).collect();
            let (name, hash) = match words[..] {
                [hash] => ("", hash),
                [hash, name] | [_, name, "=", hash] => (name, hash),
                _ => return None,
            };
            Some((name.rsplit('/').next()?.to_owned(), Self::parse(hash)?))
        };
        let entries: Vec<(String, Self)> = list.lines().filter_map(entry).collect();
        let is_about_one = entries.iter().map(|(name, _)| name).collect::<BTreeSet<_>>().len() == 1;
        entries.into_iter().find(|(name, _)| is_about_one || name == file).map(|(_, checksum)| checksum)
    }

    /// Hashes content with the same algorithm.
    pub(super) fn of_same_kind(&self, content: impl Read) -> io::Result<Self> {
        if self.0.len() == 32 { hash::<Sha256>(content) } else { hash::<Sha512>(content) }
    }
}

fn hash<D: Digest>(mut content: impl Read) -> io::Result<Checksum> {
    let (mut hasher, mut buffer) = (D::new(), vec![0; 1 << 20]);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_all_usual_forms_are_read() {
        let (own, other, md5) = ("a".repeat(128), "b".repeat(64), "c".repeat(32));
        for list in [
            format!("{other}  disk.raw\r\n{own}  disk.qcow2\r\n"),
            format!("{other} *disk.qcow2.xz\n{own} *./disk.qcow2\n"),
            format!(
                "-----BEGIN PGP SIGNED MESSAGE-----\n# disk.qcow2: 7 bytes\nSHA256 (a) = {other}\nSHA512 (disk.qcow2) = {own}"
            ),
            format!("# MD5 HASH\n{md5}  disk.qcow2\n# SHA512 HASH\n{own}  disk.qcow2\n"),
            format!("{own}  disk-20260101.qcow2\n"),
            own.to_uppercase(),
        ] {
            assert_eq!(Checksum::find(&list, "disk.qcow2"), Some(Checksum(vec![0xaa; 64])), "{list}");
        }
        assert_eq!(Checksum::find(&format!("{other}  a\n{own}  b\n"), "disk.qcow2"), None);
        assert_eq!(Checksum::find("<html>Not found</html>", "disk.qcow2"), None);
    }
}
