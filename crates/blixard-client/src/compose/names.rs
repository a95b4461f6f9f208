//! Derives the names of VMs, volumes and labels from those of a Compose project.
//!
//! A later `apply` finds a volume only by its name. So these rules must never change.

use blixard_core::limits::LABEL_KEY_CHARS_MAX;
use blixard_core::{VmName, VolumeName};

const VM_CHARS_MAX: usize = 63;
const VOLUME_CHARS_MAX: usize = 36;
/// Hexadecimal digits of the hash that keeps shortened names apart.
const HASH_DIGITS: usize = 6;
/// Beginning of the label that each member of a network has.
const NETWORK_LABEL: &str = "blixard.network.";

pub(super) fn vm(service: &str) -> VmName {
    let name = fitted(service, VM_CHARS_MAX);
    name.parse().expect("a fitted name is valid")
}

/// Returns the volume that Docker would call by this name.
pub(super) fn volume(docker_name: &str) -> VolumeName {
    let name = fitted(docker_name, VOLUME_CHARS_MAX);
    name.parse().expect("a fitted name is valid")
}

/// Returns the volume that replaces a folder of the host.
pub(super) fn volume_for_folder(project: &str, folder: &str) -> VolumeName {
    let stem = format!("{project}-{}", last_part(folder));
    let name = with_hash(&stem, &format!("{project} {folder}"), VOLUME_CHARS_MAX);
    name.parse().expect("a fitted name is valid")
}

/// Returns the volume for a path of a service for which the file names none.
pub(crate) fn volume_for_path(project: &str, service: &str, path: &str) -> VolumeName {
    let stem = format!("{project}-{service}-{}", last_part(path));
    let identity = format!("{project} {service} {path}");
    let name = with_hash(&stem, &identity, VOLUME_CHARS_MAX);
    name.parse().expect("a fitted name is valid")
}

/// Returns the key of the label for the network that Docker would call by this name.
pub(super) fn network_label(docker_name: &str) -> String {
    let name = fitted(docker_name, LABEL_KEY_CHARS_MAX - NETWORK_LABEL.len());
    format!("{NETWORK_LABEL}{name}")
}

fn last_part(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// Returns the letters and digits of a text in lower case, with one `-` for all other characters between them.
fn plain(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric());
    let words = Vec::from_iter(words.filter(|word| !word.is_empty()));
    words.join("-").to_ascii_lowercase()
}

fn fitted(text: &str, chars_max: usize) -> String {
    let name = plain(text);
    if (1..=chars_max).contains(&name.len()) {
        return name;
    }
    with_hash(text, text, chars_max)
}

fn with_hash(stem: &str, identity: &str, chars_max: usize) -> String {
    let mut stem = plain(stem);
    stem.truncate(chars_max - HASH_DIGITS - 1);
    let hash = blake3::hash(identity.as_bytes()).to_hex();
    plain(&format!("{stem}-{}", &hash[..HASH_DIGITS]))
}
