//! Finds the UEFI firmware of this host's distribution, and gives each vm its own copy of the variables.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::folder::replace_file;

/// Firmware without Secure Boot and the template of its variables, at the paths of Debian, Fedora, Arch and openSUSE.
const FIRMWARES: &[(&str, &str)] = &[
    ("/usr/share/OVMF/OVMF_CODE_4M.fd", "/usr/share/OVMF/OVMF_VARS_4M.fd"),
    ("/usr/share/OVMF/OVMF_CODE.fd", "/usr/share/OVMF/OVMF_VARS.fd"),
    ("/usr/share/edk2/ovmf/OVMF_CODE.fd", "/usr/share/edk2/ovmf/OVMF_VARS.fd"),
    ("/usr/share/edk2/x64/OVMF_CODE.4m.fd", "/usr/share/edk2/x64/OVMF_VARS.4m.fd"),
    ("/usr/share/qemu/ovmf-x86_64-4m-code.bin", "/usr/share/qemu/ovmf-x86_64-4m-vars.bin"),
];

/// Returns the firmware for a vm, and creates its file of `variables` if there is none. Existing variables work only
/// with firmware whose template has their size.
pub(super) fn prepare(variables: &Path) -> io::Result<PathBuf> {
    let size = |path: &Path| fs::metadata(path).map(|meta| meta.len()).ok();
    let own = size(variables);
    let fits = |(code, template): &&(&str, &str)| {
        Path::new(code).is_file() && size(Path::new(template)).is_some_and(|size| own.is_none_or(|own| own == size))
    };
    let Some((code, template)) = FIRMWARES.iter().find(fits) else {
        let advice = "this host has none that fits; install the package ovmf or edk2-ovmf";
        return Err(io::Error::new(io::ErrorKind::Unsupported, advice));
    };
    if own.is_none() {
        replace_file(variables, &fs::read(template)?)?;
    }
    Ok(code.into())
}
