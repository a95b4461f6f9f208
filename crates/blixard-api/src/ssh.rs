//! Ed25519 keys and user certificates in the formats of OpenSSH.
//!
//! Each vm has an authority, whose key the nodes derive from the cluster's secret. The guest trusts it for logins as
//! root. A node signs the key of each client that may operate the vm, so guests need no list of clients.

use blixard_core::{EndpointId, UnixMs};
use blixard_transport::SecretKey;
use data_encoding::BASE64;

const KEY_TYPE: &str = "ssh-ed25519";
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

/// Returns a public key as in `authorized_keys`.
pub fn public_key(key: EndpointId) -> String {
    format!("{KEY_TYPE} {}", BASE64.encode(&key_blob(key)))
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

/// Returns a certificate with which `key` logs in as [`USER`] until `end`. The guest's sshd logs the `name`.
pub fn certificate(authority: &SecretKey, key: EndpointId, name: &str, end: UnixMs, nonce: [u8; 32]) -> String {
    let extensions: Vec<u8> = EXTENSIONS.iter().flat_map(|name| strings(&[name.as_bytes(), b""])).collect();
    let (serial, begin_s) = (0_u64.to_be_bytes(), 0_u64.to_be_bytes());
    let mut content = [
        &strings(&[CERTIFICATE_TYPE.as_bytes(), &nonce, &key.0])[..],
        &serial,
        &FOR_USER.to_be_bytes(),
        &strings(&[name.as_bytes(), &strings(&[USER.as_bytes()])]),
        &begin_s,
        &(end.0 / 1000).to_be_bytes(),
        &strings(&[b"", &extensions, b"", &key_blob(authority.id())]),
    ]
    .concat();
    content.extend(strings(&[&strings(&[KEY_TYPE.as_bytes(), &authority.sign(&content)])]));
    format!("{CERTIFICATE_TYPE} {}", BASE64.encode(&content))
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
        let (authority, key) = (SecretKey::generate(), SecretKey::generate());
        assert_eq!(keygen("-y", &private_key(&key)).unwrap().trim(), public_key(key.id()));
        let signed = certificate(&authority, key.id(), "ada", UnixMs(86_400_000), [7; 32]);
        let shown = keygen("-L", &signed).unwrap();
        let signer = keygen("-l", &public_key(authority.id())).unwrap();
        let signer = format!("Signing CA: ED25519 {}", signer.split(' ').nth(1).unwrap());
        for expected in ["user certificate", &signer, "Key ID: \"ada\"", "before 1970-01-02T00:00:00", " root\n"] {
            assert!(shown.contains(expected), "{expected} is missing in {shown}");
        }
    }
}
