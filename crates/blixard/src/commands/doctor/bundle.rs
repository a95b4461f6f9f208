//! Archive for a bug report: the state of a node and its cluster, without secrets.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;

use anyhow::Context;
use blixard_api::Checkup;
use blixard_api::{Client, ClientError, EventFilter};
use serde::Serialize;
use serde_json::Value;

use crate::failure::Failure;
use crate::support::output;

/// Number of last events in the archive, enough to see the cause of a fault.
const EVENTS: usize = 500;
/// Maximum length of an ordinary word. Keys, hashes, tickets and secrets are longer, and are cut to the first
/// [`KEPT_CHARS`] characters, which suffice to distinguish them.
const WORD_CHARS_MAX: usize = 39;
const KEPT_CHARS: usize = 8;
/// Block size of a tar archive.
const BLOCK_BYTES: usize = 512;

/// Requests the state of the cluster. Returns each part with the name of its file.
pub(super) async fn cluster_state(client: &Client) -> Vec<(&'static str, Value)> {
    vec![
        ("cluster.json", answer(client.cluster(true).await)),
        ("peers.json", answer(client.peers(None).await)),
        ("transfers.json", answer(client.transfers().await)),
        (
            "events.json",
            answer(client.events(&EventFilter::default(), EVENTS).await),
        ),
    ]
}

/// Converts an answer to JSON. A failed request yields the text of its error.
fn answer<T: Serialize>(answer: Result<T, ClientError>) -> Value {
    match answer {
        Ok(answer) => serde_json::to_value(answer).unwrap_or_else(|error| error.to_string().into()),
        Err(error) => format!("the request failed: {error}").into(),
    }
}

/// Writes the archive to a new file. Fails if the file exists.
pub(super) fn write(
    file: &Path,
    checkups: &[Checkup],
    settings: anyhow::Result<Value>,
    state: Vec<(&'static str, Value)>,
) -> anyhow::Result<()> {
    let settings = settings.unwrap_or_else(|error| format!("{error:#}").into());
    let findings = serde_json::to_value(checkups).context("encode the findings")?;
    let version = serde_json::json!({ "version": env!("CARGO_PKG_VERSION") });

    let mut archive = Vec::new();
    let own = [
        ("findings.json", findings),
        ("settings.json", settings),
        ("version.json", version),
    ];
    for (name, content) in own.into_iter().chain(state) {
        let text =
            serde_json::to_string_pretty(&content).with_context(|| format!("encode {name}"))?;
        add(
            &mut archive,
            &format!("blixard-doctor/{name}"),
            redact(&text).as_bytes(),
        );
    }
    // Two empty blocks mark the end of a tar archive.
    archive.resize(archive.len() + 2 * BLOCK_BYTES, 0);

    let opened = OpenOptions::new().write(true).create_new(true).open(file);
    let mut opened =
        opened.map_err(|error| Failure::usage(format!("write {}: {error}", file.display())))?;
    opened
        .write_all(&archive)
        .with_context(|| format!("write {}", file.display()))
}

/// Adds a file to a tar archive, in the ustar format.
fn add(archive: &mut Vec<u8>, name: &str, content: &[u8]) {
    let mut head = [0_u8; BLOCK_BYTES];
    let size = format!("{:011o}\0", content.len());
    let modified = format!("{:011o}\0", output::now().0 / 1000);
    for (offset, field) in [
        (0, name),
        (100, "0000644\0"), // mode
        (108, "0000000\0"), // owner
        (116, "0000000\0"), // group
        (124, size.as_str()),
        (136, modified.as_str()),
        (148, "        "), // the checksum is computed with blanks in its own field
        (156, "0"),        // a regular file
        (257, "ustar\x0000"), // format and version
    ] {
        head[offset..offset + field.len()].copy_from_slice(field.as_bytes());
    }
    let sum: u32 = head.iter().map(|byte| u32::from(*byte)).sum();
    head[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());

    archive.extend(head);
    archive.extend(content);
    archive.resize(archive.len().next_multiple_of(BLOCK_BYTES), 0);
}

/// Shortens each long word, and removes user names and passwords from URLs.
fn redact(text: &str) -> String {
    let mut clean = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let word_len = rest
            .find(|c: char| !c.is_ascii_alphanumeric())
            .unwrap_or(rest.len());
        if word_len > WORD_CHARS_MAX {
            clean.push_str(&rest[..KEPT_CHARS]);
            clean.push('…');
        } else {
            clean.push_str(&rest[..word_len]);
        }
        rest = &rest[word_len..];
        if let Some(after) = rest.strip_prefix("://") {
            clean.push_str("://");
            let authority_end = after.find(['/', '"', ' ', '\n']).unwrap_or(after.len());
            rest = match after[..authority_end].rfind('@') {
                Some(at) => &after[at + 1..],
                None => after,
            };
        } else if word_len == 0 {
            clean.push(first);
            rest = &rest[first.len_utf8()..];
        }
    }
    clean
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_redacted() {
        let key = "0123456789abcdef".repeat(4);
        let text = format!(
            "{{\"key\": \"{key}\", \"url\": \"https://ann:pass@relay.example.org/x\", \"at\": \"é 10.0.0.1:7001\"}}"
        );
        let expected = "{\"key\": \"01234567…\", \"url\": \"https://relay.example.org/x\", \"at\": \"é 10.0.0.1:7001\"}";
        assert_eq!(redact(&text), expected);
    }

    #[test]
    fn tar_can_list_the_archive() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("report.tar");
        write(
            &file,
            &[],
            Ok(Value::Null),
            vec![("cluster.json", "x".repeat(600).into())],
        )
        .unwrap();
        let listed = std::process::Command::new("tar")
            .arg("-tvf")
            .arg(&file)
            .output()
            .unwrap();
        let listed = String::from_utf8(listed.stdout).unwrap();
        assert_eq!(listed.lines().count(), 4, "{listed}");
        assert!(listed.contains("blixard-doctor/cluster.json"), "{listed}");
        assert!(
            write(&file, &[], Ok(Value::Null), vec![]).is_err(),
            "an existing file is not overwritten"
        );
    }
}
