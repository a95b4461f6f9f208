//! Chooses the UEFI firmware of a run, and gives each VM its own copy of the variables.

mod search;
mod variables;

use std::fs;
use std::io;
use std::path::Path;

use crate::folder::{VARIABLES_FILE, read_firmware_file, replace_file};
use crate::spec::BaseDisk;
pub(super) use search::{Firmware, search};
pub(super) use variables::needs_large_firmware;
use variables::values;

/// Next step on a host that lacks a firmware.
pub(super) const ADVICE: &str = "install the package ovmf or edk2-ovmf (for ARM, qemu-efi-aarch64 or edk2-aarch64), or name its folder in the setting `firmware_dir`";

/// Way in which a run begins.
#[derive(Clone, Copy)]
pub(super) enum Start {
    /// The guest boots. If `secure_boot` is `Some`, Secure Boot is turned on or off in its variables.
    Boot { secure_boot: Option<bool> },
    /// The guest has read its variables before, so they must not change.
    Resume,
}

/// Returns the code of the firmware for the VM in a folder. Creates its variables, or converts those of another size.
pub(super) fn prepare(
    folder: &Path,
    firmwares: &[Firmware],
    is_secure: bool,
    start: Start,
) -> io::Result<BaseDisk> {
    let path = folder.join(VARIABLES_FILE);
    let present = if path.try_exists()? {
        Some(read_firmware_file(&path)?)
    } else {
        None
    };
    let present_bytes = present.as_ref().map(|file| file.len() as u64);

    let mut suitable = firmwares
        .iter()
        .filter(|firmware| firmware.is_secure == is_secure);
    let of_same_size = suitable
        .clone()
        .find(|firmware| Some(firmware.variables_bytes) == present_bytes);
    let firmware = of_same_size
        .or(suitable.next())
        .ok_or_else(|| no_firmware(is_secure, ""))?;

    let switch = match start {
        Start::Boot { secure_boot } => secure_boot,
        Start::Resume if present.is_some() && of_same_size.is_none() => {
            return Err(no_firmware(
                is_secure,
                " of the size with which the guest has booted",
            ));
        }
        Start::Resume => None,
    };
    let mut file = match &present {
        None => firmware.read_template(folder)?,
        // Without a platform key (PK), the firmware would boot anything. So the template, which has the keys, replaces
        // such variables.
        Some(file) if switch == Some(true) && values(file, "PK").is_empty() => {
            firmware.read_template(folder)?
        }
        Some(file) if of_same_size.is_some() => file.clone(),
        Some(file) => variables::copy_into(file, &firmware.read_template(folder)?)
            .ok_or_else(|| no_firmware(is_secure, " that can take the VM's variables"))?,
    };
    if let Some(is_on) = switch {
        for at in values(&file, "SecureBootEnable") {
            file[at] = is_on.into();
        }
    }

    if present.as_ref() != Some(&file) {
        replace_file(&path, &file)?;
    }
    if firmware.flash_bytes > firmware.variables_bytes {
        fs::File::options()
            .write(true)
            .open(&path)?
            .set_len(firmware.flash_bytes)?;
    }
    Ok(firmware.code.clone())
}

fn no_firmware(is_secure: bool, which: &str) -> io::Error {
    let kind = if is_secure { " with Secure Boot" } else { "" };
    io::Error::new(
        io::ErrorKind::Unsupported,
        format!("this host has none{kind}{which}; {ADVICE}"),
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use blixard_core::Architecture;

    use super::*;

    /// Returns a file of this size with a store of half its size, which has variables of these states and lengths.
    fn file_with(bytes: usize, variables: &[(u8, usize)]) -> Vec<u8> {
        let mut file = vec![0; 100];
        file[48] = 72;
        file[88..92].copy_from_slice(&(bytes as u32 / 2).to_le_bytes());
        for &(state, length) in variables {
            let mut header = [0; 60];
            header[..3].copy_from_slice(&[0xaa, 0x55, state]);
            header[36] = 4;
            header[40..44].copy_from_slice(&(length as u32).to_le_bytes());
            file.extend([&header[..], b"A\0\0\0", &vec![length as u8; length]].concat());
            file.resize(file.len().next_multiple_of(4), 0xff);
        }
        file.resize(bytes, 0xff);
        file
    }

    #[test]
    fn variables_change_their_size_at_a_boot_if_all_of_them_fit() {
        const SMALL: usize = 128 << 10;
        const LARGE: usize = 528 << 10;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(VARIABLES_FILE);
        let on_host = |bytes, start| {
            fs::write(dir.path().join("OVMF_CODE.fd"), "").unwrap();
            fs::write(
                dir.path().join("OVMF_VARS.fd"),
                file_with(bytes, &[(0x3f, 900)]),
            )
            .unwrap();
            let firmwares = search(Architecture::Amd64, "".as_ref(), Some(dir.path()));
            prepare(dir.path(), &firmwares, false, start).is_ok()
        };
        let boot = Start::Boot { secure_boot: None };

        // The second variable is deleted.
        fs::write(
            &path,
            file_with(LARGE, &[(0x3f, 5), (0x3c, 20_000), (0x3f, 7)]),
        )
        .unwrap();
        for bytes in [SMALL, LARGE] {
            assert!(!on_host(bytes, Start::Resume));
            assert!(on_host(bytes, boot));
            assert!(fs::read(&path).unwrap() == file_with(bytes, &[(0x3f, 5), (0x3f, 7)]));
        }

        for variables in [&[(0x3f, 20_000)][..], &[(0x3f, 1_000); 50]] {
            let file = file_with(LARGE, variables);
            fs::write(&path, &file).unwrap();
            assert!(needs_large_firmware(&file) && !on_host(SMALL, boot));
            assert!(fs::read(&path).unwrap() == file);
        }
    }

    #[test]
    fn the_flash_of_an_arm_guest_is_restored_from_its_first_part() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(VARIABLES_FILE);
        for name in ["AAVMF_CODE.fd", "AAVMF_VARS.fd"] {
            let file = fs::File::create(dir.path().join(name)).unwrap();
            file.set_len(64 << 20).unwrap();
        }
        assert!(search(Architecture::Amd64, "".as_ref(), Some(dir.path())).is_empty());
        let firmwares = search(Architecture::Arm64, "".as_ref(), Some(dir.path()));

        let of_point = vec![7; 1 << 20];
        fs::write(&path, &of_point).unwrap();
        for start in [Start::Resume, Start::Boot { secure_boot: None }] {
            prepare(dir.path(), &firmwares, false, start).unwrap();
            assert_eq!(fs::metadata(&path).unwrap().len(), 64 << 20);
            assert!(read_firmware_file(&path).unwrap() == of_point);
        }
    }

    #[test]
    fn secure_boot_gets_keys_once_and_is_then_only_switched() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(VARIABLES_FILE);
        let firmwares = search(Architecture::Amd64, "".as_ref(), None);
        let state = |is_secure, secure_boot| {
            prepare(
                dir.path(),
                &firmwares,
                is_secure,
                Start::Boot { secure_boot },
            )
            .unwrap();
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
