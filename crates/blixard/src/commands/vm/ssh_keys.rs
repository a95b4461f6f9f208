//! Reads the public keys of `--ssh-key`, as lines of `authorized_keys`.
//!
//! Messages never quote a key, because it may be a private one.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use blixard_api::first_boot::{begins_private_key, is_authorized_key, key_type, take_field};
use data_encoding::BASE64;

use super::seed_file;
use crate::failure::Failure;

/// Value that stands for the keys of the user's ssh-agent.
const AGENT: &str = "agent";
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);
const AGENT_ANSWER_BYTES_MAX: u32 = 256 << 10;
/// Message of the agent protocol that asks for all public keys, and the type of its answer.
const REQUEST_IDENTITIES: [u8; 5] = [0, 0, 0, 1, 11];
const IDENTITIES_ANSWER: u8 = 12;

/// Returns the keys of one `--ssh-key`: those in a file, those of the agent, or the value itself.
pub(super) fn read(value: &str) -> anyhow::Result<Vec<String>> {
    let is_file = Path::new(value).exists();
    if !is_file && value == AGENT {
        return of_agent().context("ask ssh-agent for its keys");
    }
    // The Base64 of every public key begins with `AAAA`.
    let is_text =
        !is_file && (value.contains("AAAA") || value.contains('\n') || begins_private_key(value));
    let (name, text) = if is_text {
        ("the value", value.to_owned())
    } else {
        (value, seed_file::read(value.as_ref())?)
    };
    let text = blixard_runtime::text::with_line_feeds(&text);
    if text.lines().any(begins_private_key) {
        let is_openssh_file = !is_text && !text.contains("PuTTY");
        let example = if is_openssh_file {
            format!(", {name}.pub")
        } else {
            String::new()
        };
        bail!(Failure::usage(format!(
            "{name} is a private key: give the public one{example}"
        )));
    }
    let mut lines = (1..).zip(text.lines().map(str::trim));
    let mut keys = Vec::new();
    while let Some((number, line)) =
        lines.find(|(_, line)| !line.is_empty() && !line.starts_with('#'))
    {
        let key = match line {
            "---- BEGIN SSH2 PUBLIC KEY ----" => of_rfc_4716(lines.by_ref().map(|(_, line)| line)),
            _ => is_authorized_key(line).then(|| line.replace('\t', " ")),
        };
        let invalid = || {
            Failure::usage(format!(
                "line {number} of {name} is not a whole public key: copy it again"
            ))
        };
        keys.push(key.ok_or_else(invalid)?);
    }
    if keys.is_empty() {
        bail!(Failure::usage(format!("{name} contains no key")));
    }
    Ok(keys)
}

/// Reads the lines of a key in the format that PuTTY exports, up to its last line.
fn of_rfc_4716<'a>(lines: impl Iterator<Item = &'a str>) -> Option<String> {
    let mut encoded = String::new();
    let mut continues_header = false;
    for line in lines.take_while(|line| !line.starts_with("---- END")) {
        if !continues_header && !line.contains(':') {
            encoded.push_str(line);
        }
        continues_header = line.ends_with('\\');
    }
    line_of(&BASE64.decode(encoded.as_bytes()).ok()?)
}

fn line_of(key: &[u8]) -> Option<String> {
    Some(format!("{} {}", key_type(key)?, BASE64.encode(key)))
}

fn of_agent() -> anyhow::Result<Vec<String>> {
    let socket = std::env::var_os("SSH_AUTH_SOCK")
        .context("SSH_AUTH_SOCK is not set: name a file with a key")?;
    let mut agent = UnixStream::connect(socket).context("connect to SSH_AUTH_SOCK")?;
    agent.set_read_timeout(Some(AGENT_TIMEOUT))?;
    agent.write_all(&REQUEST_IDENTITIES)?;
    let mut length = [0; 4];
    agent.read_exact(&mut length)?;
    let answer_bytes = u32::from_be_bytes(length);
    if answer_bytes > AGENT_ANSWER_BYTES_MAX {
        bail!(
            "the agent lists more than {AGENT_ANSWER_BYTES_MAX} bytes of keys: name a file with a key"
        );
    }
    let mut answer = vec![0; answer_bytes as usize];
    agent.read_exact(&mut answer)?;
    // One byte has the type of the answer, and four have the number of keys. Each key follows with its comment.
    let Some(([IDENTITIES_ANSWER, ..], mut rest)) = answer.split_first_chunk::<5>() else {
        bail!("it refused")
    };
    let keys: Vec<String> = std::iter::from_fn(|| take_field(&mut rest))
        .step_by(2)
        .filter_map(line_of)
        .collect();
    if keys.is_empty() {
        bail!("it has none: add one with `ssh-add`");
    }
    Ok(keys)
}
