//! Encoding of objects: zstd, and with a key also `age`. The key also decides the names of chunks, so that a target
//! cannot test whether a VM has a known content.
#![allow(
    deprecated,
    reason = "the crate deprecates keys of X25519; the `age` of distributions reads those, but not yet the post-quantum ones"
)]

use std::io::{self, Read, Write};

use age::secrecy::ExposeSecret;
use age::x25519::{Identity, Recipient};
use blake3::Hash;

use crate::compression::{compress, decompress};
use crate::damaged;

/// Upper bound of the length of an `age` header.
const HEADER_BYTES_MAX: usize = 1024;
/// `age` adds a tag of 16 bytes to each 64 KiB, which is one byte in this many.
const TAGS_DIVISOR: usize = 4096;
/// Beginning of an identity of `age`.
const KEY_PREFIX: &str = "AGE-SECRET-KEY-1";
/// Context from which BLAKE3 derives the key of the hashes.
const HASH_CONTEXT: &str = "blixard repository 1 chunk names";

/// Returns the content of a new key file, which the program `age` also reads.
pub fn new_key_file() -> String {
    let identity = Identity::generate().to_string();
    format!(
        "# Key of Blixard backups. They cannot be restored without it.\n{}\n",
        identity.expose_secret()
    )
}

/// Returns the key in the text of a key file.
///
/// # Errors
/// When the text has no valid key, or several. The error does not repeat the text.
pub fn key_in(text: &str) -> io::Result<String> {
    let mut keys = text
        .lines()
        .map(|line| line.trim().to_ascii_uppercase())
        .filter(|line| line.starts_with(KEY_PREFIX));
    let problem = match (keys.next(), keys.next()) {
        (Some(key), None) if key.parse::<Identity>().is_ok() => return Ok(key),
        (Some(_), None) => "the key has a wrong or missing character".to_owned(),
        (Some(_), Some(_)) => "there are several keys: keep only the one of this target".to_owned(),
        (None, _) => format!("there is no line that begins with {KEY_PREFIX}"),
    };
    Err(io::Error::new(io::ErrorKind::InvalidInput, problem))
}

struct Keys {
    identity: Identity,
    /// The public key. It is never stored, because knowing it is enough to forge objects that decrypt.
    recipient: Recipient,
    hashing: [u8; 32],
}

#[derive(Default)]
pub(crate) struct Codec(Option<Keys>);

impl Codec {
    pub(crate) fn new(key: Option<&str>) -> io::Result<Self> {
        let Some(key) = key.map(key_in).transpose()? else {
            return Ok(Self(None));
        };
        let identity: Identity = key.parse().map_err(io::Error::other)?;
        let recipient = identity.to_public();
        let hashing = blake3::derive_key(HASH_CONTEXT, key.as_bytes());
        Ok(Self(Some(Keys {
            identity,
            recipient,
            hashing,
        })))
    }

    /// Returns a value by which a repository recognises the key.
    pub(crate) fn key_check(&self) -> Option<String> {
        self.0.as_ref().map(|_| self.hash(&[]).to_string())
    }

    pub(crate) fn hash(&self, content: &[u8]) -> Hash {
        self.0.as_ref().map_or_else(
            || blake3::hash(content),
            |keys| blake3::keyed_hash(&keys.hashing, content),
        )
    }

    pub(crate) fn encode(&self, content: &[u8]) -> io::Result<Vec<u8>> {
        let compressed = compress(content)?;
        self.0
            .as_ref()
            .map(|keys| keys.encrypt(&compressed))
            .unwrap_or(Ok(compressed))
    }

    pub(crate) fn decode(&self, stored: Vec<u8>, bytes_max: u64) -> io::Result<Vec<u8>> {
        let compressed = match &self.0 {
            Some(keys) => keys
                .decrypt(&stored)
                .ok_or_else(|| damaged("it cannot be decrypted"))?,
            None => stored,
        };
        decompress(&compressed, bytes_max).ok_or_else(|| damaged("it cannot be decompressed"))
    }
}

// The functions `age::encrypt` and `age::decrypt` let their buffers grow, which copies each byte again.
impl Keys {
    fn encrypt(&self, plain: &[u8]) -> io::Result<Vec<u8>> {
        let encryptor = age::Encryptor::with_recipients([&self.recipient as _].into_iter())
            .map_err(io::Error::other)?;
        let stored =
            Vec::with_capacity(HEADER_BYTES_MAX + plain.len() + plain.len() / TAGS_DIVISOR);
        let mut writer = encryptor.wrap_output(stored)?;
        writer.write_all(plain)?;
        writer.finish()
    }

    fn decrypt(&self, stored: &[u8]) -> Option<Vec<u8>> {
        let mut reader = age::Decryptor::new_buffered(stored)
            .ok()?
            .decrypt([&self.identity as _].into_iter())
            .ok()?;
        let mut plain = Vec::with_capacity(stored.len());
        reader.read_to_end(&mut plain).ok().map(|_| plain)
    }
}
