//! Documents: their names, their keys, and the secret with which members write them.
//!
//! The content of documents is not part of the state: members store and spread it without a quorum. The state has only
//! the secret, from which every member derives the same documents. So a member can find and write a document without
//! asking another node.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::name_type;
use crate::{BlobHash, NameError};

/// Length of a key in a document, in bytes. It fits a path of a few folders, and is the longest file name of most file
/// systems.
pub const DOCUMENT_KEY_BYTES_MAX: usize = 255;
/// Length of a path in a guest, in bytes.
pub const GUEST_PATH_BYTES_MAX: usize = 255;

name_type!(
    /// Name of a document: lower-case letters, digits, `.`, `_` and `-`, at most 63.
    DocumentName,
    "a document name",
    63,
    |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '.' | '_' | '-')
);

impl DocumentName {
    /// Returns the name of the document in which a cluster publishes images.
    pub fn catalog() -> Self {
        "catalog".parse().expect("the name keeps to its own rules")
    }

    /// Returns the name of the document that every cluster has from the beginning.
    pub fn config() -> Self {
        "config".parse().expect("the name keeps to its own rules")
    }
}

/// Key of a value in a document: one or more parts with `/` between them, as in `web/nginx.conf`.
///
/// Each part is a plain file name, never `.` or `..`, so a document can be exported as a folder of files.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct DocumentKey(String);

impl DocumentKey {
    /// Returns the key as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for DocumentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Error for a key in a form that is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a key: use 1 to {DOCUMENT_KEY_BYTES_MAX} of a-z, A-Z, 0-9, '.', '_' and '-', with '/' between parts, \
     each of which begins with a letter, a digit or '_'"
)]
pub struct DocumentKeyError(String);

impl FromStr for DocumentKey {
    type Err = DocumentKeyError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() <= DOCUMENT_KEY_BYTES_MAX && text.split('/').all(is_part_of_key) {
            return Ok(Self(text.to_owned()));
        }
        Err(DocumentKeyError(text.chars().take(80).collect()))
    }
}

impl JsonSchema for DocumentKey {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "DocumentKey".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let part = "[A-Za-z0-9_][A-Za-z0-9._-]*";
        let pattern = format!("^{part}(/{part})*$");
        schemars::json_schema!({ "type": "string", "pattern": pattern, "maxLength": DOCUMENT_KEY_BYTES_MAX })
    }
}

impl<'de> Deserialize<'de> for DocumentKey {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

/// Absolute path in a guest, of letters, digits, `.`, `_`, `-`, `@` and `+`. No part consists only of dots, so the path
/// never leads upwards.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(transparent)]
pub struct GuestPath(String);

impl GuestPath {
    /// Returns the path as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for GuestPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Error for a path in a form that is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a path in a guest: begin with '/' and use at most {GUEST_PATH_BYTES_MAX} of a-z, A-Z, 0-9, '.', '_', '-', \
     '@' and '+', and no part of only dots"
)]
pub struct GuestPathError(String);

impl FromStr for GuestPath {
    type Err = GuestPathError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(parts) = text.strip_prefix('/')
            && text.len() <= GUEST_PATH_BYTES_MAX
            && parts.split('/').all(is_part_of_path)
        {
            return Ok(Self(text.to_owned()));
        }
        Err(GuestPathError(text.chars().take(80).collect()))
    }
}

impl JsonSchema for GuestPath {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "GuestPath".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let pattern = r"^(/[A-Za-z0-9_.@+-]*[A-Za-z0-9_@+-][A-Za-z0-9_.@+-]*)+$";
        schemars::json_schema!({ "type": "string", "pattern": pattern, "maxLength": GUEST_PATH_BYTES_MAX })
    }
}

impl<'de> Deserialize<'de> for GuestPath {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

/// File in a guest with the value of a document's key. On the command line: `/etc/app.conf=doc:config/app.conf`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, JsonSchema, Serialize, Deserialize)]
pub struct ConfigSource {
    /// Path to which cloud-init writes the file.
    pub path: GuestPath,
    /// The document.
    pub document: DocumentName,
    /// The key.
    pub key: DocumentKey,
}

impl fmt::Display for ConfigSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}=doc:{}/{}", self.path, self.document, self.key)
    }
}

/// Error for text that does not describe such a file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigSourceError {
    /// The text has another form.
    #[error("{0:?} is not PATH=doc:DOCUMENT/KEY, as in /etc/app.conf=doc:config/app.conf")]
    Form(String),
    /// The path is invalid.
    #[error(transparent)]
    Path(#[from] GuestPathError),
    /// The name of the document is invalid.
    #[error(transparent)]
    Document(#[from] NameError),
    /// The key is invalid.
    #[error(transparent)]
    Key(#[from] DocumentKeyError),
}

impl FromStr for ConfigSource {
    type Err = ConfigSourceError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let Some((path, (document, key))) = text
            .split_once("=doc:")
            .and_then(|(path, place)| Some((path, place.split_once('/')?)))
        else {
            return Err(ConfigSourceError::Form(text.chars().take(80).collect()));
        };
        Ok(Self {
            path: path.parse()?,
            document: document.parse()?,
            key: key.parse()?,
        })
    }
}

/// File that cloud-init writes at the first boot of a VM, with the value that the key had when the VM was created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigFile {
    /// Path of the file, and source of its value.
    pub source: ConfigSource,
    /// Hash of the value, which reveals whether the document has a newer one.
    pub hash: BlobHash,
    /// The value.
    pub content: Vec<u8>,
}

/// Secret that only members may know. They derive from it the keys with which they find and write documents.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentsSecret(pub [u8; 32]);

impl fmt::Debug for DocumentsSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Logs may contain the debug text of a whole state or command, so this must not show the secret.
        f.write_str("DocumentsSecret(..)")
    }
}

fn is_part_of_key(part: &str) -> bool {
    part.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
        && part
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}

/// Returns true for the name of a file or folder. Rejects an empty name, and a name of only dots.
fn is_part_of_path(part: &str) -> bool {
    let is_allowed = part
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '@' | '+'));
    is_allowed && part.chars().any(|c| c != '.')
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_relative_paths_without_dot_parts() {
        for key in [
            "a",
            "app.conf",
            "web/nginx.conf",
            "_x/Y-1/z..",
            &"a".repeat(255),
        ] {
            assert_eq!(key.parse::<DocumentKey>().unwrap().as_str(), key);
        }
        let long = "a".repeat(256);
        for key in [
            "", "/", "a/", "/a", "a//b", ".", "..", "a/../b", "./a", "-a", "a b", "a\0", "a\n",
            "ä", "a\\b", &long,
        ] {
            let refused = key.parse::<DocumentKey>().unwrap_err().to_string();
            assert!(refused.contains("is not a key"), "{refused}");
        }
    }

    #[test]
    fn config_sources_have_a_guest_path_and_a_document_key() {
        let source: ConfigSource = "/etc/app/app.conf=doc:config/web/app.conf".parse().unwrap();
        assert_eq!(
            (source.path.as_str(), source.key.as_str()),
            ("/etc/app/app.conf", "web/app.conf")
        );
        assert_eq!(source.to_string().parse::<ConfigSource>().unwrap(), source);
        let long = format!("/{}=doc:config/a", "a".repeat(255));
        for text in [
            "",
            "/etc/a",
            "/etc/a=config/a",
            "etc/a=doc:config/a",
            "/a/../b=doc:config/a",
            "/a//b=doc:config/a",
            "/a/=doc:config/a",
            "/=doc:config/a",
            "/a b=doc:config/a",
            "/a=doc:config",
            "/a=doc:Config/a",
            "/a=doc:config/../a",
            &long,
        ] {
            assert!(text.parse::<ConfigSource>().is_err(), "{text}");
        }
    }

    #[test]
    fn the_secret_is_not_shown() {
        assert_eq!(
            format!("{:?}", DocumentsSecret([7; 32])),
            "DocumentsSecret(..)"
        );
    }
}
