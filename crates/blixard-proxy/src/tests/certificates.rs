//! Tests of the check of uploaded certificates.

use data_encoding::BASE64;
use rcgen::{CertificateParams, DnType, KeyPair, date_time_ymd};

use super::fixture::{WIKI, WILDCARD};
use crate::{Certificate, CertificateError, check_certificate};

const START_OF_2020_MS: u64 = 1_577_836_800_000;
const START_OF_2021_MS: u64 = 1_609_459_200_000;

/// Returns a wildcard certificate for the year 2020, and its key.
fn issue() -> (String, KeyPair) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut parameters = CertificateParams::new(["*.example.org".to_owned()]).unwrap();
    parameters.not_before = date_time_ymd(2020, 1, 1);
    parameters.not_after = date_time_ymd(2021, 1, 1);
    parameters
        .distinguished_name
        .push(DnType::OrganizationName, "Example\x1b");
    parameters.distinguished_name.push(DnType::CommonName, "R1");
    (parameters.self_signed(&key).unwrap().pem(), key)
}

fn block(label: &str, content: &str) -> String {
    format!("-----BEGIN {label}-----\n{content}\n-----END {label}-----\n")
}

#[test]
fn files_are_accepted_as_people_save_them_and_cleaned() {
    let (leaf, key) = issue();
    let key = key.serialize_pem();
    let chain = leaf.clone() + &WILDCARD.cert.pem();
    let combined = format!("Bag Attributes\n{key}subject=CN=wiki\n{chain}the end");
    let cases = [
        (chain.clone(), key.clone()),
        (
            format!("\u{feff}{}", chain.replace('\n', "\r\n")),
            format!("\u{feff}{}", key.replace('\n', "\r\n")),
        ),
        (
            leaf.trim_end().to_owned() + &WILDCARD.cert.pem(),
            key.replace('\n', " "),
        ),
        (combined.clone(), combined.clone()),
        (combined, String::new()),
    ];
    for (chain_text, key_text) in cases {
        let checked = check_certificate(WIKI, &chain_text, &key_text, START_OF_2020_MS).unwrap();
        assert_eq!(
            checked.certificate,
            Certificate {
                chain_pem: chain.clone(),
                key_pem: key.clone()
            }
        );
        assert_eq!(checked.issuer, "Example R1");
        assert_eq!(checked.expires_at_ms, START_OF_2021_MS);
        assert!(!format!("{checked:?}").contains(key.lines().nth(1).unwrap()));
    }
}

#[test]
fn a_key_of_openssl_ecparam_is_accepted() {
    // PKCS#8 wraps the SEC1 form of a P-256 key in a header of this length.
    const HEADER_BYTES: usize = 29;
    let (chain, key) = issue();
    let sec1 = BASE64.encode(&key.serialize_der()[HEADER_BYTES..]);
    let text = block("EC PARAMETERS", "BggqhkjOPQMBBw==") + &block("EC PRIVATE KEY", &sec1);
    let checked = check_certificate(WIKI, &chain, &text, START_OF_2020_MS).unwrap();
    assert!(
        checked
            .certificate
            .key_pem
            .starts_with("-----BEGIN EC PRIVATE KEY-----\n")
    );
}

#[test]
fn each_unusable_file_has_its_own_error() {
    use CertificateError::*;
    let (chain, key) = issue();
    let key = key.serialize_pem();
    let old_encrypted = block(
        "RSA PRIVATE KEY",
        "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\nAAAA",
    );
    let cases = [
        (&key, &key, NoCertificate),
        (&chain, &chain, NoKey),
        (&chain[..200].to_owned(), &key, DamagedCertificate),
        (
            &(chain.clone() + &block("CERTIFICATE", "AAAA")),
            &key,
            DamagedCertificate,
        ),
        (
            &chain,
            &block("ENCRYPTED PRIVATE KEY", "AAAA"),
            EncryptedKey,
        ),
        (&chain, &old_encrypted, EncryptedKey),
        (&chain, &block("PRIVATE KEY", "AAAA"), UnusableKey),
        (&chain, &issue().1.serialize_pem(), KeyMismatch),
        (&chain.repeat(100), &key, TooLarge),
        (&chain, &key.repeat(200), TooLarge),
    ];
    for (chain, key, error) in cases {
        assert_eq!(
            check_certificate(WIKI, chain, key, START_OF_2020_MS),
            Err(error)
        );
    }
}

#[test]
fn the_time_and_the_name_must_fit() {
    let (chain, key) = issue();
    let key = key.serialize_pem();
    let early = check_certificate(WIKI, &chain, &key, START_OF_2020_MS - 1);
    assert!(matches!(early, Err(CertificateError::NotYetValid(_))));
    let late = check_certificate(WIKI, &chain, &key, START_OF_2021_MS + 1);
    assert!(matches!(late, Err(CertificateError::Expired(date)) if date.contains("2021")));

    for name in ["example.org", "a.wiki.example.org", "wiki.example.com"] {
        let result = check_certificate(name, &chain, &key, START_OF_2020_MS);
        assert_eq!(
            result,
            Err(CertificateError::NameNotCovered(name.to_owned()))
        );
    }
}
