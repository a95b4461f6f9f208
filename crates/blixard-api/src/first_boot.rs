//! Checks of first-boot data. cloud-init silently ignores what it cannot read, so a mistake would show only as a guest
//! that refuses each login. Nodes check each definition, and the command line checks files before it sends them.
//!
//! Messages never quote the data, because it may hold passwords or a private key.

use blixard_core::FirstBoot;
use data_encoding::BASE64;
use serde_saphyr::granit_parser::Parser;

const CLOUD_CONFIG: &str = "#cloud-config";
/// Beginnings of the other formats that cloud-init reads, in lower case.
const OTHER_HEADERS: [&str; 7] = [
    "#!",
    "#include",
    "#cloud-config-",
    "#cloud-boothook",
    "#part-handler",
    "## template:",
    "content-type:",
];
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
/// Beginning of the name of each type of key, and the number of fields that follow the name in a key.
const KEY_TYPES: [(&str, usize); 6] = [
    ("ssh-rsa", 2),
    ("ssh-dss", 4),
    ("ssh-", 1),
    ("ecdsa-", 2),
    ("sk-ssh-", 2),
    ("sk-ecdsa-", 3),
];

/// Reason why first-boot data is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FirstBootError {
    /// The user data is a private key.
    #[error("the user data is a private key: give its public key as an ssh key")]
    PrivateUserData,
    /// The user data is meant for cloud-init, which would not recognise it.
    #[error("cloud-init would ignore the user data: its first line must be `{CLOUD_CONFIG}`")]
    NoHeader,
    /// The user data is a script whose first line ends with a carriage return.
    #[error("the user data is a script with the line ends of Windows, which the guest cannot run")]
    CarriageReturn,
    /// The user data is not valid YAML.
    #[error("the user data has invalid YAML at its line {line}, column {column}: {reason}")]
    Yaml {
        /// Line of the error, from 1.
        line: usize,
        /// Column of the error, from 1.
        column: usize,
        /// Description of the error.
        reason: String,
    },
    /// The ssh key with this number, counted from 1, is a private key.
    #[error("ssh key {0} is a private key: give the public one")]
    PrivateKey(usize),
    /// The ssh key with this number, counted from 1, is cut off or is no key.
    #[error("ssh key {0} is not a whole public key: copy it again")]
    BrokenKey(usize),
}

/// Checks what `new` adds to the first-boot data `old`. Returns a warning, if there is one.
///
/// # Errors
/// For a key that is not a whole public key, and for user data that is a private key. With `checks_format`, also for
/// user data that is meant for cloud-init and that it would ignore.
pub fn check(
    new: &FirstBoot,
    old: &FirstBoot,
    checks_format: bool,
) -> Result<Option<&'static str>, FirstBootError> {
    for (number, key) in (1..).zip(&new.ssh_keys) {
        if old.ssh_keys.contains(key) {
            continue;
        }
        if begins_private_key(key) {
            return Err(FirstBootError::PrivateKey(number));
        }
        if !is_authorized_key(key) {
            return Err(FirstBootError::BrokenKey(number));
        }
    }

    if new.user_data == old.user_data {
        return Ok(None);
    }
    match &new.user_data {
        Some(text) if is_private_key(text) => Err(FirstBootError::PrivateUserData),
        Some(text) if checks_format => check_format(text, !new.ssh_keys.is_empty()),
        _ => Ok(None),
    }
}

/// Returns true for the first line of a private key in the formats of OpenSSH, PEM, SSH.com or PuTTY.
pub fn begins_private_key(line: &str) -> bool {
    line.contains("PuTTY-User-Key-File") || (line.contains("----") && line.contains("PRIVATE KEY"))
}

/// Returns true if user data is a private key.
pub fn is_private_key(text: &str) -> bool {
    text.trim_start()
        .lines()
        .next()
        .is_some_and(|line| !line.starts_with('{') && begins_private_key(line))
}

/// Returns true if user data begins as one of the formats of cloud-init.
pub fn has_header(text: &str) -> bool {
    let text = text.trim_start().to_lowercase();
    text.starts_with(CLOUD_CONFIG)
        || text.contains("mime-version:")
        || OTHER_HEADERS.iter().any(|header| text.starts_with(header))
}

/// Returns true if a line of `authorized_keys` has the name of a key type, followed by a complete base64 key of that
/// type. Options may come before the name.
pub fn is_authorized_key(line: &str) -> bool {
    let mut pairs = line.split_whitespace().zip(line.split_whitespace().skip(1));
    pairs.any(|(name, key)| {
        BASE64
            .decode(key.as_bytes())
            .is_ok_and(|key| key_type(&key) == Some(name))
    })
}

/// Returns the type of a public key in the encoding of ssh, if the key has all its fields.
pub fn key_type(mut key: &[u8]) -> Option<&str> {
    let name = str::from_utf8(take_field(&mut key)?).ok()?;
    let (_, fields) = KEY_TYPES
        .iter()
        .find(|(prefix, _)| name.starts_with(prefix))?;
    for _ in 0..*fields {
        take_field(&mut key)?;
    }
    Some(name)
}

/// Removes a field in the encoding of ssh from the start: a length, and that many bytes.
pub fn take_field<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u32::from_be_bytes(bytes.split_off(..4)?.try_into().ok()?);
    bytes.split_off(..usize::try_from(length).ok()?)
}

fn check_format(text: &str, has_ssh_keys: bool) -> Result<Option<&'static str>, FirstBootError> {
    let first = text
        .trim_start()
        .lines()
        .next()
        .unwrap_or_default()
        .to_lowercase();
    if !has_header(text) {
        let is_misspelt = first.replace(|c: char| !c.is_alphabetic(), "") == "cloudconfig";
        if is_misspelt || text.lines().any(has_common_key) {
            return Err(FirstBootError::NoHeader);
        }
        return Ok(Some(
            "cloud-init ignores the user data: it does not begin with `#cloud-config`, `#!` or MIME headers",
        ));
    }
    if text.starts_with("#!")
        && text
            .split('\n')
            .next()
            .is_some_and(|line| line.ends_with('\r'))
    {
        return Err(FirstBootError::CarriageReturn);
    }
    if first.split_whitespace().next() != Some(CLOUD_CONFIG) {
        return Ok(None);
    }

    if let Some(error) = Parser::new_from_str(text).find_map(Result::err) {
        let reason = error.info().to_string();
        // cloud-init's parser allows any indentation inside brackets and quotes, but this parser does not. So errors
        // about indentation are ignored, unless a tab causes them.
        if !reason.contains("indent") || reason.contains("tab") {
            return Err(FirstBootError::Yaml {
                line: error.marker().line(),
                column: error.marker().col() + 1,
                reason,
            });
        }
    }
    if has_ssh_keys && drops_default_user(text) {
        return Ok(Some(
            "ssh keys apply to the image's default user, which `users:` leaves out: add `- default` to it",
        ));
    }
    Ok(None)
}

fn has_common_key(line: &str) -> bool {
    line.split_once(':')
        .is_some_and(|(key, _)| COMMON_KEYS.contains(&key))
}

/// Returns true when the configuration has a list of users that does not mention the default user.
fn drops_default_user(text: &str) -> bool {
    let Some((_, rest)) = text.split_once("\nusers:") else {
        return false;
    };
    let lines = rest
        .lines()
        .take_while(|line| !line.starts_with(char::is_alphabetic));
    let mut words = lines
        .filter_map(|line| line.split('#').next())
        .flat_map(|line| line.split([' ', ',', '[', ']']));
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
            (
                "---\n#cloud-config\nruncmd: []\n",
                "must be `#cloud-config`",
            ),
            ("#cloud-config\ngroups:\n\t- wheel\n", "line 3, column"),
            ("#!/bin/sh\r\ntrue\r\n", "line ends of Windows"),
            (
                "#cloud-config\n\npassword: hunter2: x\n",
                "line 3, column 18",
            ),
        ] {
            let error = check_format(text, false).unwrap_err().to_string();
            assert!(
                error.contains(reason) && !error.contains("hunter2"),
                "{text:?}: {error}"
            );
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
            assert_eq!(check_format(text, true).unwrap(), None, "{text:?}");
        }
    }

    #[test]
    fn doubtful_data_passes_with_a_warning() {
        let own_users = "#cloud-config\nusers:\n  - name: ada # not the default\nlocale: default\n";
        assert!(
            check_format(own_users, true)
                .unwrap()
                .unwrap()
                .contains("- default")
        );
        assert_eq!(check_format(own_users, false).unwrap(), None);
        assert!(
            check_format(r#"{"ignition": {"version": "3.4.0"}}"#, false)
                .unwrap()
                .unwrap()
                .contains("ignores")
        );
    }
}
