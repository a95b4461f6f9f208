//! Decodes text files in the encodings in which editors save them.

/// Decodes UTF-8, UTF-16 or else Latin-1, without the byte order mark. Returns `None` for binary data.
pub fn decode_text(bytes: &[u8]) -> Option<String> {
    // UTF-16 begins with a byte order mark, or shows itself by the zero byte in its first character.
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => decode_utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => decode_utf16(bytes, u16::from_be_bytes)?,
        _ => match str::from_utf8(bytes) {
            Ok(text) => text.to_owned(),
            // Latin-1 has no letters in this range, so the file has another encoding.
            Err(_) if bytes.iter().any(|byte| (0x80..0xa0).contains(byte)) => return None,
            Err(_) => bytes.iter().copied().map(char::from).collect(),
        },
    };

    if text.contains('\0') {
        return None;
    }
    Some(text.trim_start_matches('\u{feff}').to_owned())
}

/// `unit` reads two bytes in the byte order of the text.
fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, []) = bytes.as_chunks() else {
        return None;
    };
    char::decode_utf16(pairs.iter().copied().map(unit))
        .collect::<Result<String, _>>()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_encodings_give_the_same_text() {
        let encoded: [&[u8]; 6] = [
            b"j\xc3\xb6",
            b"\xef\xbb\xbfj\xc3\xb6",
            b"j\xf6",
            b"\xff\xfej\0\xf6\0",
            b"\xfe\xff\0j\0\xf6",
            b"j\0\xf6\0",
        ];
        for bytes in encoded {
            assert_eq!(decode_text(bytes).as_deref(), Some("jö"), "{bytes:?}");
        }
        for bytes in [&b"\x7fELF\0"[..], b"\xff\xfej", b"5 \x80"] {
            assert_eq!(decode_text(bytes), None, "{bytes:?}");
        }
    }
}
