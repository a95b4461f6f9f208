//! Finds the UEFI firmwares of this host, by QEMU's descriptors and by the file names that distributions use.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_core::Architecture;
use serde::Deserialize;

use crate::folder::{read_firmware_file, read_record, used_bytes};
use crate::point::CHUNK_BYTES;
use crate::process;
use crate::qemu::machine::is_type_for;
use crate::spec::{BaseDisk, DiskFormat};
use blixard_disks::qcow2::Header;

/// Folders of descriptors. A file in a later one replaces that of the same name in an earlier one.
const DESCRIPTOR_FOLDERS: [&str; 2] = ["/usr/share/qemu/firmware", "/etc/qemu/firmware"];
/// Folders of firmware in Debian, Fedora, Arch and openSUSE. Debian 12 has no descriptor for its smaller firmware.
const FIRMWARE_FOLDERS: [&str; 6] = [
    "/usr/share/AAVMF",
    "/usr/share/edk2/aarch64",
    "/usr/share/OVMF",
    "/usr/share/edk2/ovmf",
    "/usr/share/edk2/x64",
    "/usr/share/qemu",
];
/// Names of a firmware and of the template of its variables.
const PLAIN_NAMES: [[&str; 2]; 4] = [
    ["OVMF_CODE_4M.fd", "OVMF_VARS_4M.fd"],
    ["OVMF_CODE.4m.fd", "OVMF_VARS.4m.fd"],
    ["OVMF_CODE.fd", "OVMF_VARS.fd"],
    ["ovmf-x86_64-4m-code.bin", "ovmf-x86_64-4m-vars.bin"],
];
/// The same for firmware that protects its variables in SMM, with Microsoft's keys. Arch has no such template.
const SECURE_NAMES: [[&str; 2]; 4] = [
    ["OVMF_CODE_4M.secboot.fd", "OVMF_VARS_4M.ms.fd"],
    ["OVMF_CODE.secboot.fd", "OVMF_VARS.ms.fd"],
    ["OVMF_CODE.secboot.fd", "OVMF_VARS.secboot.fd"],
    ["ovmf-x86_64-smm-ms-code.bin", "ovmf-x86_64-smm-ms-vars.bin"],
];
/// The same for ARM guests.
const ARM_NAMES: [[&str; 2]; 2] = [
    ["AAVMF_CODE.fd", "AAVMF_VARS.fd"],
    ["QEMU_EFI-pflash.raw", "vars-template-pflash.raw"],
];
/// Time limit for the conversion of a template, which takes milliseconds.
const CONVERT_TIMEOUT: Duration = Duration::from_secs(30);

/// A firmware whose files exist.
#[derive(Debug, Clone)]
pub(in crate::qemu) struct Firmware {
    pub(in crate::qemu) code: BaseDisk,
    template: BaseDisk,
    /// Size of the variables, and of the flash chip that begins with them.
    pub(in crate::qemu) variables_bytes: u64,
    pub(super) flash_bytes: u64,
    /// True if it enforces Secure Boot.
    pub(in crate::qemu) is_secure: bool,
}

/// The parts of a descriptor that matter here. Firmware without a file of variables does not decode.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Descriptor {
    interface_types: Vec<String>,
    mapping: Mapping,
    targets: Vec<Target>,
    features: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Mapping {
    executable: FlashFile,
    nvram_template: FlashFile,
}

#[derive(Deserialize)]
struct FlashFile {
    filename: PathBuf,
    format: String,
}

#[derive(Deserialize)]
struct Target {
    architecture: String,
    machines: Vec<String>,
}

/// Returns the firmwares for a QEMU, the best first. A `folder` from the settings replaces all usual places.
pub(in crate::qemu) fn search(
    architecture: Architecture,
    qemu: &Path,
    folder: Option<&Path>,
) -> Vec<Firmware> {
    let mut found = match folder {
        Some(folder) => [
            described(architecture, &[folder.to_owned()]),
            named(architecture, folder),
        ]
        .concat(),
        None => {
            // A QEMU outside of /usr brings its own descriptors, as in NixOS.
            let program = qemu.canonicalize().unwrap_or_default();
            let prefix = program.ancestors().nth(2);
            let mut folders =
                Vec::from_iter(prefix.map(|prefix| prefix.join("share/qemu/firmware")));
            folders.extend(DESCRIPTOR_FOLDERS.map(PathBuf::from));

            let mut found = described(architecture, &folders);
            for folder in FIRMWARE_FOLDERS {
                found.extend(named(architecture, folder.as_ref()));
            }
            found
        }
    };
    // Firmware with the larger file of variables comes first. Nearly all distributions have that size, so a guest with
    // it can migrate to most hosts.
    found.sort_by_key(|firmware| Reverse(firmware.variables_bytes));
    found
}

/// Reads the descriptors in these folders, in the order of their names.
fn described(architecture: Architecture, folders: &[PathBuf]) -> Vec<Firmware> {
    let mut files = BTreeMap::new();
    for folder in folders {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            files.insert(entry.file_name(), entry.path());
        }
    }
    files
        .into_values()
        .filter(|path| path.extension().is_some_and(|end| end == "json"))
        .filter_map(|path| {
            read_record::<Descriptor>(&path)
                .ok()??
                .firmware(architecture)
        })
        .collect()
}

fn named(architecture: Architecture, folder: &Path) -> Vec<Firmware> {
    let mut found = Vec::new();
    let kinds: &[(&[_], _)] = if architecture.is_arm() {
        &[(&ARM_NAMES, false)]
    } else {
        &[(&PLAIN_NAMES, false), (&SECURE_NAMES, true)]
    };
    for &(names, is_secure) in kinds {
        for &[code, template] in names {
            let code = image(folder.join(code), DiskFormat::Raw);
            let template = image(folder.join(template), DiskFormat::Raw);
            found.extend(Firmware::new(code, template, is_secure));
        }
    }
    found
}

fn image(path: PathBuf, format: DiskFormat) -> BaseDisk {
    BaseDisk {
        path,
        format,
        lazy: None,
    }
}

impl Target {
    fn is_for(&self, architecture: Architecture) -> bool {
        self.architecture == architecture.linux_name()
            && self
                .machines
                .iter()
                .any(|name| is_type_for(architecture, name))
    }
}

impl Descriptor {
    fn has_feature(&self, feature: &str) -> bool {
        self.features.iter().any(|name| name == feature)
    }

    fn firmware(self, architecture: Architecture) -> Option<Firmware> {
        if !self.interface_types.iter().any(|name| name == "uefi")
            || !self
                .targets
                .iter()
                .any(|target| target.is_for(architecture))
        {
            return None;
        }

        // A firmware must have both enrolled keys and SMM, or neither. Keys without SMM would not protect a guest, and
        // only a guest with Secure Boot gets SMM.
        let is_secure = self.has_feature("enrolled-keys");
        if is_secure != self.has_feature("requires-smm") {
            return None;
        }
        Firmware::new(
            self.mapping.executable.image()?,
            self.mapping.nvram_template.image()?,
            is_secure,
        )
    }
}

impl FlashFile {
    fn image(self) -> Option<BaseDisk> {
        match self.format.as_str() {
            "raw" => Some(image(self.filename, DiskFormat::Raw)),
            "qcow2" => Some(image(self.filename, DiskFormat::Qcow2)),
            _ => None,
        }
    }
}

impl Firmware {
    /// Returns `None` if a file cannot be read, or if the variables would not fit into one chunk of a point.
    fn new(code: BaseDisk, template: BaseDisk, is_secure: bool) -> Option<Self> {
        File::open(&code.path).ok()?;
        let mut file = File::open(&template.path).ok()?;
        let flash_bytes = match template.format {
            DiskFormat::Raw => file.metadata().ok()?.len(),
            DiskFormat::Qcow2 => Header::read(&mut file).ok()?.virtual_bytes,
        };
        let variables_bytes = used_bytes(flash_bytes);
        if !(1..=CHUNK_BYTES).contains(&variables_bytes) {
            return None;
        }
        Some(Self {
            code,
            template,
            variables_bytes,
            flash_bytes,
            is_secure,
        })
    }

    /// Returns the variables of a new VM. `scratch` is a folder for a temporary file.
    pub(super) fn read_template(&self, scratch: &Path) -> io::Result<Vec<u8>> {
        if self.template.format == DiskFormat::Raw {
            return read_firmware_file(&self.template.path);
        }
        let raw = tempfile::NamedTempFile::new_in(scratch)?;
        let mut command =
            Vec::from(["qemu-img", "convert", "-f", "qcow2", "-O", "raw"].map(OsString::from));
        command.extend([self.template.path.clone().into(), raw.path().into()]);
        let output = process::run_tool(&command, &[], CONVERT_TIMEOUT)?;
        if !output.status.success() {
            return Err(io::Error::other(output.stderr));
        }
        read_firmware_file(raw.path())
    }
}
