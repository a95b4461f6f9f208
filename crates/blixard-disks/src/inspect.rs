//! Decides whether a disk image from another source can be used. This crate's own reader checks it first and opens no
//! file that the image refers to. Only an image that passes is given to `qemu-img`, which checks more.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::kind::{Kind, SECTOR_BYTES, read_head};
use super::qcow2::{self, Flaw};
use super::{boot, length};
use crate::tool;
use crate::tool::search_path;
use crate::{DiskFormat, InspectError};

/// Time limit of a `qemu-img` call. `qemu-img check` reads all metadata, which takes some seconds for a terabyte on a
/// slow disk.
const QEMU_IMG_TIMEOUT: Duration = Duration::from_secs(120);

/// Facts about an accepted disk image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskFacts {
    /// Format of the image.
    pub format: DiskFormat,
    /// Size of the disk in the image, in bytes.
    pub virtual_bytes: u64,
    /// Size of the file, in bytes.
    pub file_bytes: u64,
    /// True when `qemu-img` confirmed the image. Always false for raw images, which have no metadata to check.
    pub is_confirmed: bool,
}

/// Inspects a disk image. `qemu_img` is the tool that confirms the result; it is searched in `PATH` when it has no
/// slash. The image is not rejected when the tool is missing.
pub fn inspect_disk(path: &Path, qemu_img: &Path) -> Result<DiskFacts, InspectError> {
    let facts = inspect(path).map_err(|flaw| InspectError::new(path, flaw))?;
    let Some(tool) = (facts.format == DiskFormat::Qcow2)
        .then(|| search_path(qemu_img))
        .flatten()
    else {
        return Ok(facts);
    };
    confirm(path, &tool, &facts).map_err(|flaw| InspectError::new(path, flaw))?;
    Ok(DiskFacts {
        is_confirmed: true,
        ..facts
    })
}

fn inspect(path: &Path) -> Result<DiskFacts, Flaw> {
    let mut file = File::open(path)?;
    let meta = file.metadata()?;
    if !meta.is_file() {
        return Err(Flaw::Refused("it is not a regular file".into()));
    }
    inspect_content(&mut file, meta.len())
}

/// Inspects the content of a file that has `file_bytes` bytes.
pub(crate) fn inspect_content(
    file: &mut (impl Read + Seek),
    file_bytes: u64,
) -> Result<DiskFacts, Flaw> {
    let refused = |reason: String| Err(Flaw::Refused(reason));
    let head = read_head(file)?;
    match Kind::of(&head) {
        Some(Kind::Raw) => {}
        Some(Kind::Qcow2) => {
            file.seek(SeekFrom::Start(0))?;
            let virtual_bytes = qcow2::check(file, file_bytes)?.virtual_bytes;
            return Ok(DiskFacts {
                format: DiskFormat::Qcow2,
                virtual_bytes,
                file_bytes,
                is_confirmed: false,
            });
        }
        Some(kind @ (Kind::Unsupported(_) | Kind::VmdkDescriptor)) => {
            return refused(format!(
                "it is {kind}; make a qcow2 of it with `qemu-img convert -O qcow2`"
            ));
        }
        Some(kind @ Kind::UnsupportedArchive(_)) => {
            return refused(format!("it is {kind}; unpack it first"));
        }
        Some(kind @ Kind::WebPage) => {
            return refused(format!("it is {kind}; download the file that it links to"));
        }
        Some(kind) => {
            return refused(format!(
                "it is {kind}; `blixard image import` converts it when it is a file"
            ));
        }
        None => {
            return refused(
                "it is neither a qcow2 nor a raw disk with a boot sector or a file system".into(),
            );
        }
    }

    length::check(&head, file_bytes)?;
    if !file_bytes.is_multiple_of(SECTOR_BYTES) {
        return refused(format!(
            "it is a raw disk of {file_bytes} bytes, which is not a whole number of sectors: is it complete?"
        ));
    }
    Ok(DiskFacts {
        format: DiskFormat::Raw,
        virtual_bytes: file_bytes,
        file_bytes,
        is_confirmed: false,
    })
}

fn confirm(path: &Path, tool: &Path, facts: &DiskFacts) -> Result<(), Flaw> {
    // An absolute path cannot be mistaken for an option or a network address.
    let path = path.canonicalize()?;
    let run = |verb: &str| {
        let mut command: Vec<OsString> = vec![tool.into()];
        // `-f` names the format, because the tool would otherwise guess it. `-U` allows an image that a vm uses.
        command.extend(
            [verb, "-U", "-f", facts.format.qemu_name(), "--output=json"].map(OsString::from),
        );
        command.push(path.clone().into());
        tool::run_tool(&command, &[], QEMU_IMG_TIMEOUT)
    };
    let refused =
        |what: &str, detail: &str| Err(Flaw::Refused(format!("qemu-img {what}: {detail}")));
    let info = run("info")?;
    if !info.status.success() {
        return refused("cannot read it", &info.stderr);
    }
    let report: Value = serde_json::from_slice(&info.stdout).map_err(io::Error::from)?;
    if report["virtual-size"].as_u64() != Some(facts.virtual_bytes) {
        return refused("reports another size", &report["virtual-size"].to_string());
    }
    for key in [
        "/backing-filename",
        "/full-backing-filename",
        "/format-specific/data/data-file",
    ] {
        if let Some(other) = report.pointer(key) {
            return refused("reports that it refers to another file", &other.to_string());
        }
    }
    let check = run("check")?;
    // Code 3 means leaked clusters: lost space, but no lost data.
    if !matches!(check.status.code(), Some(0 | 3)) {
        return refused("reports it as damaged", &check.stderr);
    }

    length::check(&boot::qcow2_head(tool, &path)?, facts.virtual_bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::kind::SIGNATURES;
    use super::*;

    fn reason(path: &Path) -> String {
        match inspect_disk(path, Path::new("no-such-tool")).unwrap_err() {
            InspectError::Refused { reason, .. } => reason,
            error => panic!("{error:?}"),
        }
    }

    #[test]
    fn unsupported_and_compressed_formats_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image");
        for (mark, name) in [
            ("KDMV", "VMDK"),
            ("vhdxfile", "VHDX"),
            ("QED\0", "QED"),
            ("BZh", "bzip2"),
        ] {
            std::fs::write(&path, mark).unwrap();
            assert!(reason(&path).contains(name), "{name}");
        }
        std::fs::write(&path, "just text").unwrap();
        assert!(reason(&path).contains("neither"));
        std::fs::write(&path, "").unwrap();
        assert!(reason(&path).contains("neither"));
        assert!(reason(dir.path()).contains("regular file"));
    }

    #[test]
    fn raw_disks_must_have_whole_sectors() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image");
        for (at, mark, _) in SIGNATURES.iter().filter(|(.., kind)| *kind == Kind::Raw) {
            let mut bytes = vec![0; 128 * 1024];
            bytes[*at..at + mark.len()].copy_from_slice(mark);
            std::fs::write(&path, &bytes).unwrap();
            let facts = inspect_disk(&path, Path::new("qemu-img")).unwrap();
            assert_eq!(
                (facts.format, facts.virtual_bytes),
                (DiskFormat::Raw, 128 * 1024)
            );
            bytes.pop();
            std::fs::write(&path, &bytes).unwrap();
            assert!(reason(&path).contains("is it complete?"));
        }
    }

    #[test]
    fn qemu_img_confirms_or_rejects_an_image() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("image");
        let tool = dir.path().join("tool");
        super::super::overlay::create(&image, 1 << 20, None).unwrap();
        let answer = |script: &str| {
            std::fs::write(&tool, format!("#!/bin/sh\n{script}\n")).unwrap();
            std::fs::set_permissions(&tool, std::fs::Permissions::from_mode(0o755)).unwrap();
            inspect_disk(&image, &tool)
        };
        assert!(
            answer("echo '{\"virtual-size\": 1048576}'")
                .unwrap()
                .is_confirmed
        );
        assert!(
            answer("echo '{\"virtual-size\": 1}'")
                .unwrap_err()
                .to_string()
                .contains("another size")
        );
        let refers =
            answer("echo '{\"virtual-size\": 1048576, \"backing-filename\": \"/etc/passwd\"}'")
                .unwrap_err();
        assert!(refers.to_string().contains("another file"), "{refers}");
        let damaged = answer(
            "echo '{\"virtual-size\": 1048576}'; test $1 = info || { echo bad >&2; exit 2; }",
        );
        assert!(damaged.unwrap_err().to_string().contains("damaged: bad"));
        assert!(
            !inspect_disk(&image, Path::new("no-such-tool"))
                .unwrap()
                .is_confirmed
        );
    }
}
