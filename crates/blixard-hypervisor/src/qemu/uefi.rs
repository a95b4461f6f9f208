//! Finds the UEFI firmware of this host's distribution, and gives each vm its own copy of the variables.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::folder::replace_file;

/// Firmware and the template of its variables, at the paths of Debian, Fedora, Arch and openSUSE.
const FIRMWARES: &[(&str, &str)] = &[
    (
        "/usr/share/OVMF/OVMF_CODE_4M.fd",
        "/usr/share/OVMF/OVMF_VARS_4M.fd",
    ),
    (
        "/usr/share/OVMF/OVMF_CODE.fd",
        "/usr/share/OVMF/OVMF_VARS.fd",
    ),
    (
        "/usr/share/edk2/ovmf/OVMF_CODE.fd",
        "/usr/share/edk2/ovmf/OVMF_VARS.fd",
    ),
    (
        "/usr/share/edk2/x64/OVMF_CODE.4m.fd",
        "/usr/share/edk2/x64/OVMF_VARS.4m.fd",
    ),
    (
        "/usr/share/qemu/ovmf-x86_64-4m-code.bin",
        "/usr/share/qemu/ovmf-x86_64-4m-vars.bin",
    ),
];
/// Firmware that protects its variables in SMM, and a template with Microsoft's keys. Arch has no such template.
const SECURE_FIRMWARES: &[(&str, &str)] = &[
    (
        "/usr/share/OVMF/OVMF_CODE_4M.secboot.fd",
        "/usr/share/OVMF/OVMF_VARS_4M.ms.fd",
    ),
    (
        "/usr/share/OVMF/OVMF_CODE.secboot.fd",
        "/usr/share/OVMF/OVMF_VARS.ms.fd",
    ),
    (
        "/usr/share/edk2/ovmf/OVMF_CODE.secboot.fd",
        "/usr/share/edk2/ovmf/OVMF_VARS.secboot.fd",
    ),
    (
        "/usr/share/qemu/ovmf-x86_64-smm-ms-code.bin",
        "/usr/share/qemu/ovmf-x86_64-smm-ms-vars.bin",
    ),
];

/// Layout of EDK II's store of authenticated variables: the position of the length of the volume's header, the lengths
/// of the headers of the store and of a variable, and the first bytes of the latter.
const VOLUME_HEADER_LENGTH_AT: usize = 48;
const STORE_HEADER_BYTES: usize = 28;
const VARIABLE_HEADER_BYTES: usize = 60;
const VARIABLE_MARK: [u8; 2] = [0xaa, 0x55];
/// States of a valid variable. It has the second one while it is being replaced.
const VALID_STATES: [u8; 2] = [0x3f, 0x3e];

fn size(path: impl AsRef<Path>) -> Option<u64> {
    fs::metadata(path).map(|meta| meta.len()).ok()
}

/// Returns a firmware whose template has this size, or any size.
fn find(
    firmwares: &[(&'static str, &'static str)],
    bytes: Option<u64>,
) -> Option<(&'static str, &'static str)> {
    let fits = |(code, template): &(&str, &str)| {
        Path::new(code).is_file()
            && size(template).is_some_and(|size| bytes.is_none_or(|own| own == size))
    };
    firmwares.iter().copied().find(fits)
}

pub(super) fn has_secure_boot() -> bool {
    find(SECURE_FIRMWARES, None).is_some()
}

/// Returns the firmware for a vm, and creates its file of `variables` if there is none. Existing variables work only
/// with firmware whose template has their size. With `switch`, they turn Secure Boot on or off.
pub(super) fn prepare(
    variables: &Path,
    is_secure: bool,
    switch: Option<bool>,
) -> io::Result<PathBuf> {
    let own = size(variables);
    let Some((code, template)) = find(
        if is_secure {
            SECURE_FIRMWARES
        } else {
            FIRMWARES
        },
        own,
    ) else {
        let what = if is_secure { "with Secure Boot " } else { "" };
        let advice =
            format!("this host has none {what}that fits; install the package ovmf or edk2-ovmf");
        return Err(io::Error::new(io::ErrorKind::Unsupported, advice));
    };

    let present = own.map(|_| fs::read(variables)).transpose()?;
    // Without a platform key, the firmware would boot anything.
    let usable = present
        .clone()
        .filter(|store| switch != Some(true) || !values(store, "PK").is_empty());
    let mut store = usable.map_or_else(|| fs::read(template), Ok)?;
    if let Some(is_on) = switch {
        values(&store, "SecureBootEnable")
            .into_iter()
            .for_each(|at| store[at] = is_on.into());
    }
    if present.as_ref() != Some(&store) {
        replace_file(variables, &store)?;
    }
    Ok(code.into())
}

/// Returns the positions of the values of the valid variables with this name. A guest can write any content.
fn values(store: &[u8], name: &str) -> Vec<usize> {
    let wanted: Vec<u8> = name
        .encode_utf16()
        .chain([0])
        .flat_map(u16::to_le_bytes)
        .collect();
    let number = |bytes: &[u8]| {
        bytes
            .iter()
            .rev()
            .fold(0, |number, byte| number << 8 | usize::from(*byte))
    };
    let mut at = store
        .get(VOLUME_HEADER_LENGTH_AT..VOLUME_HEADER_LENGTH_AT + 2)
        .map_or(0, number)
        + STORE_HEADER_BYTES;

    let mut found = Vec::new();
    while let Some(header) = store
        .get(at..at + VARIABLE_HEADER_BYTES)
        .filter(|it| it.starts_with(&VARIABLE_MARK))
    {
        let name_at = at + VARIABLE_HEADER_BYTES;
        let value_at = name_at + number(&header[36..40]);
        let end = value_at + number(&header[40..44]);
        if VALID_STATES.contains(&header[2])
            && value_at < end
            && end <= store.len()
            && store[name_at..value_at] == wanted
        {
            found.push(value_at);
        }
        at = end.next_multiple_of(4);
    }
    found
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn secure_boot_gets_keys_once_and_is_then_only_switched() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("variables");
        let state = |is_secure, switch| {
            prepare(&path, is_secure, switch).unwrap();
            let store = fs::read(&path).unwrap();
            let switches: Vec<u8> = values(&store, "SecureBootEnable")
                .into_iter()
                .map(|at| store[at])
                .collect();
            (values(&store, "PK").len(), switches, *store.last().unwrap())
        };
        assert_eq!(state(false, None), (0, vec![], 0xff));
        assert_eq!(state(true, Some(true)), (1, vec![1], 0xff));

        let mut marked = fs::read(&path).unwrap();
        *marked.last_mut().unwrap() = 7;
        fs::write(&path, &marked).unwrap();
        assert_eq!(state(false, None), (1, vec![1], 7));
        assert_eq!(state(false, Some(false)), (1, vec![0], 7));
        assert_eq!(state(true, Some(true)), (1, vec![1], 7));
        for length in (0..marked.len()).step_by(97).take(200) {
            assert!(
                values(&marked[..length], "PK")
                    .iter()
                    .all(|at| *at < length)
            );
        }
    }
}
