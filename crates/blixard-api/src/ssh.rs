//! Keys and user certificates in the formats of OpenSSH.
//!
//! Each vm has an authority, whose key the nodes derive from the cluster's secret. The guest trusts it for logins as
//! root. A node signs the key of each client that may operate the vm, so guests need no list of clients.

use blixard_core::{EndpointId, UnixMs};
use blixard_transport::SecretKey;
use data_encoding::BASE64;
use p256::ecdsa::signature::Signer;
use p256::ecdsa::{Signature, SigningKey};

const KEY_TYPE: &str = "ssh-ed25519";
const AUTHORITY_TYPE: &str = "ecdsa-sha2-nistp256";
const CERTIFICATE_TYPE: &str = "ssh-ed25519-cert-v01@openssh.com";
/// Type of a certificate for users, as opposed to hosts.
const FOR_USER: u32 = 1;
/// Rights of an ordinary login, in the sorted order that the format requires.
const EXTENSIONS: [&str; 5] =
    ["permit-X11-forwarding", "permit-agent-forwarding", "permit-port-forwarding", "permit-pty", "permit-user-rc"];

/// User that certificates log in as.
pub const USER: &str = "root";

/// Encodes fields as SSH does: each after its length.
fn strings(fields: &[&[u8]]) -> Vec<u8> {
    fields.iter().flat_map(|field| [&(field.len() as u32).to_be_bytes(), *field].concat()).collect()
}

fn key_blob(key: EndpointId) -> Vec<u8> {
    strings(&[KEY_TYPE.as_bytes(), &key.0])
}

/// Encodes an unsigned number as SSH does: in the fewest bytes of two's complement.
fn integer(big_endian: &[u8]) -> Vec<u8> {
    let mut bytes: Vec<u8> = big_endian.iter().copied().skip_while(|byte| *byte == 0).collect();
    if bytes.first().is_some_and(|byte| *byte >= 0x80) {
        bytes.insert(0, 0);
    }
    bytes
}

/// Returns the content of a private key file without a passphrase.
pub fn private_key(key: &SecretKey) -> String {
    let public = key.id();
    // The section begins with two equal numbers, which show that it was decrypted correctly.
    let mut section = [&[0; 8][..], &key_blob(public), &strings(&[&[key.to_bytes(), public.0].concat(), b""])].concat();
    let padding = section.len().next_multiple_of(8) - section.len();
    section.extend((1..).take(padding));
    let (cipher, count) = (strings(&[b"none", b"none", b""]), 1_u32.to_be_bytes());
    let file = [&b"openssh-key-v1\0"[..], &cipher, &count, &strings(&[&key_blob(public), &section])].concat();
    let label = "OPENSSH PRIVATE KEY";
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", BASE64.encode(&file))
}

/// Key that signs the certificates for one vm.
///
/// It uses ECDSA, because OpenSSH verifies Ed25519 with slow code, and does so several times for each login. That takes
/// half a second in an emulated guest.
#[derive(Debug)]
pub struct Authority(SigningKey);

impl Authority {
    /// Derives the key from a secret. The same secret gives the same key.
    pub fn derive(secret: &[u8]) -> Self {
        let mut stream = blake3::Hasher::new_derive_key("blixard ssh authority 1").update(secret).finalize_xof();
        // One of four billion numbers is too large for a key.
        loop {
            let mut number = [0; 32];
            stream.fill(&mut number);
            if let Ok(key) = SigningKey::from_slice(&number) {
                return Self(key);
            }
        }
    }

    fn blob(&self) -> Vec<u8> {
        strings(&[AUTHORITY_TYPE.as_bytes(), b"nistp256", self.0.verifying_key().to_sec1_point(false).as_bytes()])
    }

    /// Returns the public key as in `authorized_keys`.
    pub fn public_key(&self) -> String {
        format!("{AUTHORITY_TYPE} {}", BASE64.encode(&self.blob()))
    }

    /// Returns a certificate with which `key` logs in as [`USER`] until `end`. The guest's sshd logs the `name`.
    pub fn certificate(&self, key: EndpointId, name: &str, end: UnixMs, nonce: [u8; 32]) -> String {
        let extensions: Vec<u8> = EXTENSIONS.iter().flat_map(|name| strings(&[name.as_bytes(), b""])).collect();
        let (serial, begin_s) = (0_u64.to_be_bytes(), 0_u64.to_be_bytes());
        let mut content = [
            &strings(&[CERTIFICATE_TYPE.as_bytes(), &nonce, &key.0])[..],
            &serial,
            &FOR_USER.to_be_bytes(),
            &strings(&[name.as_bytes(), &strings(&[USER.as_bytes()])]),
            &begin_s,
            &(end.0 / 1000).to_be_bytes(),
            &strings(&[b"", &extensions, b"", &self.blob()]),
        ]
        .concat();
        let signature: Signature = self.0.sign(&content);
        let (r, s) = signature.split_bytes();
        content.extend(strings(&[&strings(&[AUTHORITY_TYPE.as_bytes(), &strings(&[&integer(&r), &integer(&s)])])]));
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
        let ran =
            std::process::Command::new("ssh-keygen").env("TZ", "UTC").args([flag, "-f"]).arg(path).output().unwrap();
        ran.status.success().then(|| String::from_utf8(ran.stdout).unwrap())
    }

    #[test]
    fn openssh_reads_the_keys_and_verifies_the_certificate() {
        let (authority, key) = (Authority::derive(b"secret"), SecretKey::generate());
        let public = format!("ssh-ed25519 {}\n", BASE64.encode(&key_blob(key.id())));
        assert_eq!(keygen("-y", &private_key(&key)).unwrap(), public);
        let signed = authority.certificate(key.id(), "ada", UnixMs(86_400_000), [7; 32]);
        let shown = keygen("-L", &signed).unwrap();
        let signer = keygen("-l", &Authority::derive(b"secret").public_key()).unwrap();
        let signer = format!("Signing CA: ECDSA {}", signer.split(' ').nth(1).unwrap());
        for expected in ["user certificate", &signer, "Key ID: \"ada\"", "before 1970-01-02T00:00:00", " root\n"] {
            assert!(shown.contains(expected), "{expected} is missing in {shown}");
        }
        assert_ne!(authority.public_key(), Authority::derive(b"other").public_key());
    }

    #[test]
    fn integers_are_short_and_never_negative() {
        assert_eq!(
            [integer(&[0, 0, 0x7f, 0]), integer(&[0x80]), integer(&[0, 0xff])],
            [[0x7f, 0], [0, 0x80], [0, 0xff]]
        );
    }
}
