//! Keys and user certificates in the formats of OpenSSH.
//!
//! Each VM has a certificate authority, whose key the nodes derive from the cluster's login secret. The guest trusts
//! that authority for logins as root. A node signs the key of each client that may operate the VM, so guests need no
//! list of clients.
//!
//! All keys use ECDSA, because OpenSSH verifies Ed25519 with slow code: each signature takes more than a tenth of a
//! second in an emulated guest, and a login has several.

use std::fmt;
use std::str::FromStr;

use blixard_core::UnixMs;
use data_encoding::BASE64;
use p256::SecretKey;
use p256::ecdsa::signature::Signer;
use p256::ecdsa::{Signature, SigningKey, VerifyingKey};

const KEY_TYPE: &str = "ecdsa-sha2-nistp256";
const CERTIFICATE_TYPE: &str = "ecdsa-sha2-nistp256-cert-v01@openssh.com";
/// Length of a public key as an uncompressed point of the curve.
const POINT_BYTES: usize = 65;
/// Type of a certificate for users, as opposed to hosts.
const FOR_USER: u32 = 1;
/// Rights of an ordinary login, in the sorted order that the format requires.
const EXTENSIONS: [&str; 5] = [
    "permit-X11-forwarding",
    "permit-agent-forwarding",
    "permit-port-forwarding",
    "permit-pty",
    "permit-user-rc",
];

/// User that certificates log in as.
pub const USER: &str = "root";
/// Comment of an authority in `authorized_keys`. The number of its login secret follows.
pub const AUTHORITY_COMMENT: &str = "blixard-login-";

/// Encodes fields as SSH does: each after its length.
fn strings(fields: &[&[u8]]) -> Vec<u8> {
    fields
        .iter()
        .flat_map(|field| [&(field.len() as u32).to_be_bytes(), *field].concat())
        .collect()
}

/// Encodes an unsigned number as SSH does: in the fewest bytes of two's complement.
fn integer(big_endian: &[u8]) -> Vec<u8> {
    let mut bytes: Vec<u8> = big_endian
        .iter()
        .copied()
        .skip_while(|byte| *byte == 0)
        .collect();
    if bytes.first().is_some_and(|byte| *byte >= 0x80) {
        bytes.insert(0, 0);
    }
    bytes
}

/// A public key. Its text is a line of `authorized_keys`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublicKey(VerifyingKey);

impl PublicKey {
    fn fields(&self) -> Vec<u8> {
        strings(&[b"nistp256", self.0.to_sec1_point(false).as_bytes()])
    }

    fn blob(&self) -> Vec<u8> {
        [strings(&[KEY_TYPE.as_bytes()]), self.fields()].concat()
    }

    /// Reads a key as ssh writes it: its type, and its blob in base64.
    fn read(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        if words.next()? != KEY_TYPE {
            return None;
        }
        let blob = BASE64.decode(words.next()?.as_bytes()).ok()?;
        let key = Self(VerifyingKey::from_sec1_bytes(blob.last_chunk::<POINT_BYTES>()?).ok()?);
        // The point is only the end of the blob. This checks the fields before it.
        if key.blob() != blob {
            return None;
        }
        Some(key)
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{KEY_TYPE} {}", BASE64.encode(&self.blob()))
    }
}

impl FromStr for PublicKey {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::read(text).ok_or_else(|| {
            format!(
                "expected a public key of the type {KEY_TYPE}, as `ssh-keygen -t ecdsa` writes it"
            )
        })
    }
}

/// A private key: that of a client, or the authority of a vm.
#[derive(Debug)]
pub struct Key(SecretKey);

impl Key {
    /// Derives the authority of a vm from a secret.
    pub fn of_authority(secret: &[u8]) -> Self {
        Self::derive("blixard ssh authority 1", secret)
    }

    /// Returns the key with this private scalar, or `None` if the number is not a valid P-256 scalar.
    pub fn from_private(number: &[u8; 32]) -> Option<Self> {
        SecretKey::from_slice(number).ok().map(Self)
    }

    /// Returns the private scalar.
    pub fn to_private(&self) -> [u8; 32] {
        self.0.to_bytes().into()
    }

    /// Derives the key with which a client logs in from a secret.
    pub fn of_client(secret: &[u8]) -> Self {
        Self::derive("blixard ssh key 1", secret)
    }

    fn derive(purpose: &str, secret: &[u8]) -> Self {
        let mut stream = blake3::Hasher::new_derive_key(purpose)
            .update(secret)
            .finalize_xof();
        // About one in four billion numbers is too large for a P-256 scalar. The next number is tried then.
        loop {
            let mut number = [0; 32];
            stream.fill(&mut number);
            if let Ok(key) = SecretKey::from_slice(&number) {
                return Self(key);
            }
        }
    }

    /// Returns the public key. Each call costs a multiplication on the curve, which is why the public key is not
    /// computed in advance.
    pub fn public_key(&self) -> PublicKey {
        PublicKey(self.0.public_key().into())
    }

    /// Returns the content of a private key file without a passphrase.
    pub fn private_file(&self) -> String {
        let public = self.public_key().blob();
        // The section begins with two equal numbers, which show that it was decrypted correctly.
        let mut section = [
            &[0; 8][..],
            &public,
            &strings(&[&integer(&self.0.to_bytes()), b""]),
        ]
        .concat();
        let padding = section.len().next_multiple_of(8) - section.len();
        section.extend((1..).take(padding));
        // No encryption: the name of the cipher, the name of the key derivation, and its options.
        let cipher = strings(&[b"none", b"none", b""]);
        let count = 1_u32.to_be_bytes();
        let file = [
            &b"openssh-key-v1\0"[..],
            &cipher,
            &count,
            &strings(&[&public, &section]),
        ]
        .concat();
        let label = "OPENSSH PRIVATE KEY";
        format!(
            "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
            BASE64.encode(&file)
        )
    }

    /// Returns a certificate with which `key` logs in as [`USER`] until `end`. The guest's sshd logs the `name`.
    pub fn certificate(&self, key: PublicKey, name: &str, end: UnixMs, nonce: [u8; 32]) -> String {
        let extensions: Vec<u8> = EXTENSIONS
            .iter()
            .flat_map(|name| strings(&[name.as_bytes(), b""]))
            .collect();
        let serial = 0_u64.to_be_bytes();
        let begin_s = 0_u64.to_be_bytes();
        let mut content = [
            &strings(&[CERTIFICATE_TYPE.as_bytes(), &nonce])[..],
            &key.fields(),
            &serial,
            &FOR_USER.to_be_bytes(),
            &strings(&[name.as_bytes(), &strings(&[USER.as_bytes()])]),
            &begin_s,
            &(end.0 / 1000).to_be_bytes(),
            // Critical options, extensions, a reserved field, and the key of the authority.
            &strings(&[b"", &extensions, b"", &self.public_key().blob()]),
        ]
        .concat();
        let signature: Signature = SigningKey::from(&self.0).sign(&content);
        let (r, s) = signature.split_bytes();
        content.extend(strings(&[&strings(&[
            KEY_TYPE.as_bytes(),
            &strings(&[&integer(&r), &integer(&s)]),
        ])]));
        format!("{CERTIFICATE_TYPE} {}", BASE64.encode(&content))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Runs `ssh-keygen` on a file with this content.
    fn keygen(flag: &str, content: &str) -> Option<String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        blixard_transport::write_private(&path, content.as_bytes()).unwrap();
        let ran = std::process::Command::new("ssh-keygen")
            .env("TZ", "UTC")
            .args([flag, "-f"])
            .arg(path)
            .output()
            .unwrap();
        ran.status
            .success()
            .then(|| String::from_utf8(ran.stdout).unwrap())
    }

    #[test]
    fn openssh_reads_the_keys_and_verifies_the_certificate() {
        let authority = Key::of_authority(b"secret");
        let key = Key::of_client(b"secret");
        assert_eq!(
            keygen("-y", &key.private_file()).unwrap().parse(),
            Ok(key.public_key())
        );
        let signed = authority.certificate(key.public_key(), "ada", UnixMs(86_400_000), [7; 32]);
        let shown = keygen("-L", &signed).unwrap();
        let fingerprint = |key: &Key| {
            let line = keygen("-l", &key.public_key().to_string()).unwrap();
            line.split(' ').nth(1).unwrap().to_owned()
        };
        let signer = format!("Signing CA: ECDSA {}", fingerprint(&authority));
        let holder = format!("Public key: ECDSA-CERT {}", fingerprint(&key));
        for expected in [
            "user certificate",
            &signer,
            &holder,
            "ID: \"ada\"",
            "before 1970-01-02T00:00:00",
            " root\n",
        ] {
            assert!(shown.contains(expected), "{expected} is missing in {shown}");
        }
    }

    #[test]
    fn the_authority_that_guests_trust_never_changes() {
        // Computed with other implementations of BLAKE3 and of the curve.
        let expected = "ecdsa-sha2-nistp256 AAAAE2VjZHNhLXNoYTItbmlzdHAyNTYAAAAIbmlzdHAyNTYAAABBBOarzNF6+TUnF6jqbq\
                        DWj6SDZowLTbpCRMwqndclFbVEnVfSF/8BB2KUpGBbDX50DnzyHJAdEoAdrxgK0+NIZLg=";
        assert_eq!(
            Key::of_authority(b"secret").public_key().to_string(),
            expected
        );
    }

    #[test]
    fn only_complete_keys_of_the_curve_are_read() {
        let key = Key::of_client(b"secret").public_key();
        assert_eq!(format!("{key} ada@laptop\r\n").parse(), Ok(key));
        let blob = key.blob();
        let mut off_curve = key.blob();
        *off_curve.last_mut().unwrap() ^= 1;
        let damaged = [&blob[1..], &blob[..9], &off_curve]
            .map(|blob| format!("{KEY_TYPE} {}", BASE64.encode(blob)));
        for text in damaged.into_iter().chain([
            String::new(),
            key.to_string().replace(KEY_TYPE, "ssh-ed25519"),
        ]) {
            assert!(
                text.parse::<PublicKey>()
                    .unwrap_err()
                    .contains("ssh-keygen -t ecdsa"),
                "{text}"
            );
        }
    }

    #[test]
    fn integers_are_short_and_never_negative() {
        assert_eq!(
            [
                integer(&[0, 0, 0x7f, 0]),
                integer(&[0x80]),
                integer(&[0, 0xff])
            ],
            [[0x7f, 0], [0, 0x80], [0, 0xff]]
        );
    }
}
