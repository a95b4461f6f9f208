//! Verifies a text with an inline signature of OpenPGP (RFC 9580), for one known key of the type Ed25519.
//!
//! A library for OpenPGP would add dozens of packages for key rings and other algorithms. ring checks the signature.

use data_encoding::BASE64;
use ring::digest::{Context, SHA256, SHA512};
use ring::signature::{ED25519, UnparsedPublicKey};

const BEGIN_TEXT: &str = "-----BEGIN PGP SIGNED MESSAGE-----";
const BEGIN_SIGNATURE: &str = "-----BEGIN PGP SIGNATURE-----";
/// First bytes of a usable signature: version 4, of a text, by EdDSA.
const HEAD: [u8; 3] = [4, 1, 22];
/// Maximum number of signatures that are tried, because each attempt hashes the whole text. Debian's files have three.
const SIGNATURES_MAX: usize = 16;

/// Returns the lines that the key has signed, or none if it has not. No other part of the text may be trusted.
pub(super) fn signed_lines<'a>(text: &'a str, key: &[u8; 32]) -> Option<Vec<&'a str>> {
    let mut lines = text.lines().map(|line| line.trim_end_matches([' ', '\t']));
    if lines.next()? != BEGIN_TEXT {
        return None;
    }
    // An empty line ends the headers of the text, and those of the signature.
    lines.find(|line| line.is_empty())?;
    let body = lines.by_ref().take_while(|line| *line != BEGIN_SIGNATURE);
    let body = Vec::from_iter(body.map(|line| line.strip_prefix("- ").unwrap_or(line)));
    lines.find(|line| line.is_empty())?;
    let encoded: String = lines
        .take_while(|line| !line.starts_with(['=', '-']))
        .collect();

    let packets = BASE64.decode(encoded.as_bytes()).ok()?;
    let mut rest = &packets[..];
    let signed = body.join("\r\n");
    for _ in 0..SIGNATURES_MAX {
        if verify(next_packet(&mut rest)?, signed.as_bytes(), key).is_some() {
            return Some(body);
        }
    }
    None
}

/// Takes a big-endian number of this many bytes.
fn next_number(rest: &mut &[u8], bytes: usize) -> Option<usize> {
    let digits = rest.split_off(..bytes)?;
    Some(
        digits
            .iter()
            .fold(0, |number, byte| number << 8 | usize::from(*byte)),
    )
}

/// Takes a packet, and returns its content.
fn next_packet<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let tag = next_number(rest, 1)?;
    let has_new_format = tag & 0x40 != 0;
    let length = match (has_new_format, tag & 3) {
        (false, 3) => return None,
        (false, size) => next_number(rest, 1 << size)?,
        (true, _) => match next_number(rest, 1)? {
            short @ ..192 => short,
            high @ 192..224 => ((high - 192) << 8) + next_number(rest, 1)? + 192,
            255 => next_number(rest, 4)?,
            _ => return None,
        },
    };
    rest.split_off(..length)
}

fn verify(packet: &[u8], text: &[u8], key: &[u8; 32]) -> Option<()> {
    let mut rest = packet.strip_prefix(&HEAD)?;
    let mut hash = Context::new(match next_number(&mut rest, 1)? {
        8 => &SHA256,
        10 => &SHA512,
        _ => return None,
    });
    let hashed_bytes = next_number(&mut rest, 2)?;
    rest.split_off(..hashed_bytes)?;
    let hashed = &packet[..packet.len() - rest.len()];
    hash.update(text);
    hash.update(hashed);
    hash.update(&[HEAD[0], 0xff]);
    hash.update(&u32::try_from(hashed.len()).ok()?.to_be_bytes());

    // Two bytes of the hash follow the part that is not signed.
    let unsigned_bytes = next_number(&mut rest, 2)?;
    rest.split_off(..unsigned_bytes + 2)?;
    let mut signature = [0; 64];
    for half in signature.chunks_mut(32) {
        // The format drops zeros at the beginning of each half.
        let bytes = next_number(&mut rest, 2)?.div_ceil(8);
        half[32_usize.checked_sub(bytes)?..].copy_from_slice(rest.split_off(..bytes)?);
    }
    UnparsedPublicKey::new(&ED25519, key)
        .verify(hash.finish().as_ref(), &signature)
        .ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// GnuPG has signed this text, with a key that was made for it.
    const SIGNED: &str = include_str!("testdata/signed.txt");
    const KEY: &str = "72FC0A58432FE1BEA12E5D191B21DF8356AA8B916267EF99E5937ECEDE1E00E2";

    fn key() -> [u8; 32] {
        data_encoding::HEXUPPER
            .decode(KEY.as_bytes())
            .unwrap()
            .try_into()
            .unwrap()
    }

    #[test]
    fn only_the_signed_lines_are_returned() {
        let lines = Some(vec!["Codename: test", "-dash", "", "last"]);
        assert_eq!(signed_lines(SIGNED, &key()), lines);
        assert_eq!(
            signed_lines(&format!("{SIGNED}Codename: other\n"), &key()),
            lines
        );
        assert_eq!(signed_lines(&SIGNED.replace('\n', " \r\n"), &key()), lines);
        assert_eq!(signed_lines(SIGNED, &[7; 32]), None);
    }

    #[test]
    fn no_changed_byte_gives_other_lines() {
        let original = signed_lines(SIGNED, &key());
        for at in 0..SIGNED.len() {
            for replacement in ["", "A", "/", "\n"] {
                let changed = [&SIGNED[..at], replacement, &SIGNED[at + 1..]].concat();
                let lines = signed_lines(&changed, &key());
                assert!(lines.is_none() || lines == original, "{changed}");
            }
        }
    }
}
