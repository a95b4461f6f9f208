//! Reads certificates and keys from PEM text, and checks uploaded ones. No error contains a part of that text.

use data_encoding::BASE64;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use x509_parser::prelude::X509Certificate;

use crate::setup::Certificate;

/// Size of a chain, and of a key. Every member stores both, and real ones have a few KiB.
const PEM_BYTES_MAX: usize = 32 << 10;
const PEM_LINE_CHARACTERS: usize = 64;
const ISSUER_CHARACTERS_MAX: usize = 128;

/// A certificate that is valid for a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedCertificate {
    /// The chain and the key, as PEM blocks without any other text.
    pub certificate: Certificate,
    /// Organization and common name of the issuer.
    pub issuer: String,
    /// End of the leaf's validity, in Unix time.
    pub expires_at_ms: u64,
}

/// Reason why a certificate cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum CertificateError {
    #[error("the certificate file or the key file is larger than 32 KiB")]
    TooLarge,
    #[error("the certificate file has no certificate in PEM format")]
    NoCertificate,
    #[error("a certificate of the chain is damaged, or is not X.509 version 3")]
    DamagedCertificate,
    #[error("the key file has no private key in PEM format")]
    NoKey,
    #[error("the private key is encrypted")]
    EncryptedKey,
    #[error("the private key is damaged, or its type is not supported")]
    UnusableKey,
    #[error("the private key does not belong to the first certificate of the chain")]
    KeyMismatch,
    #[error("the certificate expired on {0}")]
    Expired(String),
    #[error("the certificate is not valid before {0}")]
    NotYetValid(String),
    #[error("the certificate is not valid for {0}")]
    NameNotCovered(String),
}

impl CertificateError {
    /// Returns advice for the user.
    pub fn next_step(&self) -> &'static str {
        match self {
            Self::TooLarge => "give only the certificate, its intermediates and its key",
            Self::NoCertificate => {
                "give a file with `BEGIN CERTIFICATE`; `openssl x509 -inform der -in FILE` converts a binary one"
            }
            Self::DamagedCertificate => "get the certificate from its issuer again",
            Self::NoKey => "give a file with `BEGIN PRIVATE KEY`, often named privkey.pem",
            Self::EncryptedKey => "decrypt it with `openssl pkey -in FILE -out NEW_FILE`",
            Self::UnusableKey => "use an RSA key of 2048 to 4096 bits, P-256, P-384 or Ed25519",
            Self::KeyMismatch => {
                "give the key of this certificate, and put the certificate before its intermediates"
            }
            Self::Expired(_) => "renew the certificate",
            Self::NotYetValid(_) => "check the clock of the host, or wait until then",
            Self::NameNotCovered(_) => {
                "use a certificate that has this name among its subject alternative names"
            }
        }
    }
}

/// Checks an uploaded certificate for a name, and returns it in clean form.
///
/// If one file has both the chain and the key, `key_pem` may be the same text, or empty.
pub fn check_certificate(
    name: &str,
    chain_pem: &str,
    key_pem: &str,
    now_ms: u64,
) -> Result<CheckedCertificate, CertificateError> {
    if chain_pem.len() > PEM_BYTES_MAX || key_pem.len() > PEM_BYTES_MAX {
        return Err(CertificateError::TooLarge);
    }
    let chain = read_chain(chain_pem)?;
    let key = read_key(if key_pem.is_empty() {
        chain_pem
    } else {
        key_pem
    })?;
    for intermediate in &chain[1..] {
        parse(intermediate)?;
    }
    let leaf = parse(&chain[0])?;

    let certificate = Certificate {
        chain_pem: chain.iter().map(|der| encode("CERTIFICATE", der)).collect(),
        key_pem: encode_key(&key),
    };
    // The proxy will load the clean form, so that form is checked.
    load(&certificate)?;
    let expires_at_ms = check_validity(&leaf, now_ms)?;
    check_name(&chain[0], name)?;

    Ok(CheckedCertificate {
        certificate,
        issuer: issuer_of(&leaf),
        expires_at_ms,
    })
}

/// Prepares a certificate for handshakes.
pub(crate) fn load(certificate: &Certificate) -> Result<CertifiedKey, CertificateError> {
    let chain = read_chain(&certificate.chain_pem)?;
    let key = rustls::crypto::ring::sign::any_supported_type(&read_key(&certificate.key_pem)?)
        .map_err(|_| CertificateError::UnusableKey)?;
    let certified = CertifiedKey::new(chain, key);
    match certified.keys_match() {
        Ok(()) => Ok(certified),
        Err(rustls::Error::InconsistentKeys(_)) => Err(CertificateError::KeyMismatch),
        Err(_) => Err(CertificateError::DamagedCertificate),
    }
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    match x509_parser::parse_x509_certificate(der) {
        Ok((_, certificate)) => Ok(certificate),
        Err(_) => Err(CertificateError::DamagedCertificate),
    }
}

/// Returns the end of the validity in Unix milliseconds.
fn check_validity(leaf: &X509Certificate<'_>, now_ms: u64) -> Result<u64, CertificateError> {
    let validity = leaf.validity();
    if now_ms < unix_ms(validity.not_before.timestamp()) {
        return Err(CertificateError::NotYetValid(
            validity.not_before.to_string(),
        ));
    }
    let expires_at_ms = unix_ms(validity.not_after.timestamp());
    if now_ms > expires_at_ms {
        return Err(CertificateError::Expired(validity.not_after.to_string()));
    }
    Ok(expires_at_ms)
}

fn unix_ms(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}

/// Checks the name as a client does: by the subject alternative names alone.
fn check_name(leaf: &CertificateDer<'_>, name: &str) -> Result<(), CertificateError> {
    let leaf =
        ParsedCertificate::try_from(leaf).map_err(|_| CertificateError::DamagedCertificate)?;
    match ServerName::try_from(name) {
        Ok(server) if rustls::client::verify_server_name(&leaf, &server).is_ok() => Ok(()),
        _ => Err(CertificateError::NameNotCovered(name.to_owned())),
    }
}

fn issuer_of(leaf: &X509Certificate<'_>) -> String {
    let issuer = leaf.issuer();
    let parts = issuer.iter_organization().chain(issuer.iter_common_name());
    let names = Vec::from_iter(parts.filter_map(|part| part.as_str().ok()));
    let text = if names.is_empty() {
        issuer.to_string()
    } else {
        names.join(" ")
    };
    // The uploader chooses this text, and terminals show it.
    let printable = text.chars().filter(|character| !character.is_control());
    printable.take(ISSUER_CHARACTERS_MAX).collect()
}

/// One block of PEM text.
struct Block<'a> {
    label: &'a str,
    /// The text between the first and the last line, or `None` if the last line is missing.
    content: Option<&'a str>,
}

impl Block<'_> {
    fn decode(&self) -> Option<Vec<u8>> {
        let base64 = String::from_iter(self.content?.split_whitespace());
        BASE64.decode(base64.as_bytes()).ok()
    }
}

/// Finds the blocks anywhere in a text. The reader of rustls needs each at the start of a line, which fails after a byte
/// order mark, and for files that were joined without a final line break.
fn blocks(text: &str) -> impl Iterator<Item = Block<'_>> {
    text.split("-----BEGIN ").skip(1).filter_map(|block| {
        let (label, rest) = block.split_once("-----")?;
        let content = rest.split_once("-----END ").map(|(content, _)| content);
        Some(Block { label, content })
    })
}

/// Returns at least one certificate.
fn read_chain(text: &str) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let mut chain = Vec::new();
    for block in blocks(text).filter(|block| block.label == "CERTIFICATE") {
        let der = block.decode().ok_or(CertificateError::DamagedCertificate)?;
        chain.push(der.into());
    }
    if chain.is_empty() {
        return Err(CertificateError::NoCertificate);
    }
    Ok(chain)
}

fn read_key(text: &str) -> Result<PrivateKeyDer<'static>, CertificateError> {
    let block = blocks(text)
        .find(|block| block.label.ends_with("PRIVATE KEY"))
        .ok_or(CertificateError::NoKey)?;
    // The older formats announce their encryption in a header inside the block.
    let has_cipher_header = block
        .content
        .is_some_and(|content| content.contains("DEK-Info:"));
    if block.label == "ENCRYPTED PRIVATE KEY" || has_cipher_header {
        return Err(CertificateError::EncryptedKey);
    }

    let der = block.decode().ok_or(CertificateError::UnusableKey)?;
    match block.label {
        "PRIVATE KEY" => Ok(PrivateKeyDer::Pkcs8(der.into())),
        "RSA PRIVATE KEY" => Ok(PrivateKeyDer::Pkcs1(der.into())),
        "EC PRIVATE KEY" => Ok(PrivateKeyDer::Sec1(der.into())),
        _ => Err(CertificateError::UnusableKey),
    }
}

fn encode_key(key: &PrivateKeyDer<'_>) -> String {
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    encode(label, key.secret_der())
}

fn encode(label: &str, der: &[u8]) -> String {
    let mut text = format!("-----BEGIN {label}-----\n");
    // Base64 makes four characters of three bytes.
    for line in der.chunks(PEM_LINE_CHARACTERS / 4 * 3) {
        BASE64.encode_append(line, &mut text);
        text.push('\n');
    }
    text + &format!("-----END {label}-----\n")
}
