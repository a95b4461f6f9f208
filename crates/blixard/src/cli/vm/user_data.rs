//! Prepares `--user-data` for cloud-init, which silently ignores data that it does not recognise.
//!
//! Messages never quote the data, because it may hold passwords.

use std::path::Path;

use anyhow::{Context, bail, ensure};
use blixard_core::limits::SEED_BYTES_MAX;
use data_encoding::BASE64;
use yaml_rust2::parser::{Event, Parser};

use super::seed_file;
use crate::failure::Failure;

const CLOUD_CONFIG: &str = "#cloud-config";
/// Beginnings of the other formats that cloud-init reads, in lower case.
const OTHER_HEADERS: [&str; 7] =
    ["#!", "#include", "#cloud-config-", "#cloud-boothook", "#part-handler", "## template:", "content-type:"];
/// Common keys, which show that YAML without a header is meant for cloud-init.
const COMMON_KEYS: [&str; 12] = [
    "bootcmd",
    "chpasswd",
    "hostname",
    "package_update",
    "package_upgrade",
    "packages",
    "password",
    "runcmd",
    "ssh_authorized_keys",
    "timezone",
    "users",
    "write_files",
];

/// Reads user data, and decodes it if it is base64 of a format of cloud-init.
pub(super) fn read(path: &Path) -> anyhow::Result<String> {
    let text = seed_file::read(path)?;
    let bytes = BASE64.decode(text.split_whitespace().collect::<String>().as_bytes()).ok();
    let decoded = bytes.and_then(|bytes| seed_file::decode(&bytes).ok());
    let mut text = decoded.filter(|decoded| has_header(decoded) || is_private_key(decoded)).unwrap_or(text);
    if is_private_key(&text) {
        bail!(
            Failure::usage(format!("{} is a private key; it was not sent", path.display()))
                .next_step("give its public key with --ssh-key")
        );
    }
    // A script whose first line ends with CR names no interpreter that exists.
    if has_header(&text) && text.starts_with('#') && text.split('\n').next().is_some_and(|line| line.ends_with('\r')) {
        text = text.replace("\r\n", "\n");
    }
    ensure!(text.len() <= SEED_BYTES_MAX, "read {}: {}", path.display(), seed_file::too_large());
    Ok(text)
}

fn is_private_key(text: &str) -> bool {
    text.trim_start().lines().next().is_some_and(|line| !line.starts_with('{') && seed_file::begins_private_key(line))
}

fn has_header(text: &str) -> bool {
    let text = text.trim_start().to_lowercase();
    text.starts_with(CLOUD_CONFIG)
        || text.contains("mime-version:")
        || OTHER_HEADERS.iter().any(|header| text.starts_with(header))
}

/// Fails for data that is meant for cloud-init and that it would ignore. Returns a warning, if there is one.
pub(super) fn check(text: &str, has_ssh_keys: bool) -> anyhow::Result<Option<&'static str>> {
    let refusal = |message: String| {
        Failure::usage(message).next_step("correct the file, or add --no-check if the guest can read it as it is")
    };
    let first = text.trim_start().lines().next().unwrap_or_default().to_lowercase();
    if !has_header(text) {
        let is_misspelt = first.replace(|c: char| !c.is_alphabetic(), "") == "cloudconfig";
        let has_key = |line: &str| line.split_once(':').is_some_and(|(key, _)| COMMON_KEYS.contains(&key));
        if is_misspelt || text.lines().any(has_key) {
            bail!(refusal(format!("cloud-init would ignore it: its first line must be `{CLOUD_CONFIG}`")));
        }
        return Ok(Some(
            "cloud-init ignores the user data: it does not begin with `#cloud-config`, `#!` or MIME headers",
        ));
    }
    if first.split_whitespace().next() != Some(CLOUD_CONFIG) {
        return Ok(None);
    }
    let mut parser = Parser::new_from_str(text);
    loop {
        match parser.next_token() {
            Ok((Event::StreamEnd, _)) => break,
            Ok(_) => {}
            // cloud-init's parser allows any indentation inside brackets and quotes.
            Err(error) if error.info().contains("indent") && !error.info().contains("tab") => break,
            Err(error) => {
                let (line, column) = (error.marker().line(), error.marker().col() + 1);
                return Err(refusal(error.info().to_owned()))
                    .context(format!("invalid YAML at line {line}, column {column}"));
            }
        }
    }
    Ok((has_ssh_keys && drops_default_user(text))
        .then_some("--ssh-key applies to the image's default user, which `users:` leaves out: add `- default` to it"))
}

/// Returns true when the configuration has a list of users that does not mention the default user.
fn drops_default_user(text: &str) -> bool {
    let Some((_, rest)) = text.split_once("\nusers:") else { return false };
    let lines = rest.lines().take_while(|line| !line.starts_with(char::is_alphabetic));
    let mut words = lines.filter_map(|line| line.split('#').next()).flat_map(|line| line.split([' ', ',', '[', ']']));
    !words.any(|word| word.trim_matches(['"', '\'']) == "default")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn data_that_cloud_init_would_ignore_is_refused() {
        for (text, reason) in [
            ("packages: [git]\n", "must be `#cloud-config`"),
            ("# Cloud_Config\nntp: {}\n", "must be `#cloud-config`"),
            ("---\n#cloud-config\nruncmd: []\n", "must be `#cloud-config`"),
            ("#cloud-config\ngroups:\n\t- wheel\n", "line 3, column"),
            ("#cloud-config\n\npassword: hunter2: x\n", "line 3, column 18"),
        ] {
            let error = format!("{:#}", check(text, false).unwrap_err());
            assert!(error.contains(reason) && !error.contains("hunter2"), "{text:?}: {error}");
        }
    }

    #[test]
    fn data_that_cloud_init_reads_passes() {
        for text in [
            "\n#cloud-config\na: 1\na: 2\n",
            "#cloud-config\npackages: [\ngit,\n]\n",
            "#cloud-config\nruncmd:\n  - \"echo\n a\"\n",
            "#cloud-config\nusers: [default, ada]\n",
            "#cloud-config\nusers:\n- name: ada\n- default\n",
            "## template: jinja\n#cloud-config\n{% if true %}\na: {{ v1.b }}\n{% endif %}\n",
            "#!/bin/sh\necho a: b: c\n",
            "MIME-Version: 1.0\nContent-Type: multipart/mixed; boundary=b\n\n--b\n\nusers: x\n--b--\n",
        ] {
            assert_eq!(check(text, true).unwrap(), None, "{text:?}");
        }
    }

    #[test]
    fn doubtful_data_passes_with_a_warning() {
        let own_users = "#cloud-config\nusers:\n  - name: ada # not the default\nlocale: default\n";
        assert!(check(own_users, true).unwrap().unwrap().contains("- default"));
        assert_eq!(check(own_users, false).unwrap(), None);
        assert!(check(r#"{"ignition": {"version": "3.4.0"}}"#, false).unwrap().unwrap().contains("ignores"));
    }
}
