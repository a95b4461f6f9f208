//! Finds the kernel modules that the guest needs, and their loading order.
//!
//! Packages that are only unpacked have no modules.dep. So the dependencies come from the modules themselves: their
//! `.modinfo` section contains `depends=a,b`.

use crate::process;
use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Modules for the guest's disk, network, entropy, console channel, balloon and power button. Each must exist as a file or be
/// built into the kernel.
const REQUIRED: &[&str] = &[
    "virtio_mmio",
    "virtio_pci",
    "virtio_blk",
    "virtio_net",
    "virtio_rng",
    "virtio_console",
    "virtio_balloon",
    "button",
    "evdev",
    "ext4",
    "vfat",
    "nls_cp437",
];
/// Optional modules: character sets that vfat needs with some kernel configurations, ISO 9660 for seed disks, packet
/// sockets for udhcpc, and IPv6.
const OPTIONAL: &[&str] = &[
    "nls_ascii",
    "nls_utf8",
    "nls_iso8859_1",
    "isofs",
    "af_packet",
    "ipv6",
];

/// Modules for volumes. The guest loads them only when a test runs `load-volumes`, because they slow each boot down.
const FOR_VOLUMES: &[&str] = &["virtio_scsi", "sd_mod"];

/// A module with its file name in the guest and its uncompressed content.
#[derive(Debug)]
pub(super) struct Module {
    /// File name, for example `virtio_net.ko`.
    pub(super) file_name: String,
    /// Content of the ELF file.
    pub(super) contents: Vec<u8>,
    /// True if the guest does not load it at its boot.
    pub(super) is_for_volumes: bool,
}

/// Returns the modules below `folder` (`lib/modules/<release>`) that the guest loads, each after its dependencies.
pub(super) fn collect(folder: &Path, busybox: &Path) -> Result<Vec<Module>> {
    let mut files = BTreeMap::new();
    index(folder, &mut files)?;
    let built_in = fs::read_to_string(folder.join("modules.builtin"))
        .with_context(|| format!("read the list of built-in modules in {}", folder.display()))?;
    let built_in: Vec<String> = built_in
        .lines()
        .map(|line| module_name(Path::new(line)))
        .collect();
    let mut loading = Loading {
        files: &files,
        built_in: &built_in,
        busybox,
        state: BTreeMap::new(),
        modules: Vec::new(),
    };
    for name in REQUIRED {
        loading.add(name)?;
    }
    for name in OPTIONAL.iter().filter(|&&name| files.contains_key(name)) {
        loading.add(name)?;
    }
    let at_boot = loading.modules.len();
    for name in FOR_VOLUMES {
        loading.add(name)?;
    }
    loading.modules[at_boot..]
        .iter_mut()
        .for_each(|module| module.is_for_volumes = true);
    Ok(loading.modules)
}

/// Progress of a module while its dependencies are resolved.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Resolving,
    Done,
}

struct Loading<'a> {
    files: &'a BTreeMap<String, PathBuf>,
    built_in: &'a [String],
    busybox: &'a Path,
    state: BTreeMap<String, State>,
    modules: Vec<Module>,
}

impl Loading<'_> {
    /// Appends a module after all its dependencies.
    fn add(&mut self, name: &str) -> Result<()> {
        match self.state.get(name) {
            Some(State::Done) => return Ok(()),
            Some(State::Resolving) => bail!("kernel module {name} depends on itself"),
            None => {}
        }
        let Some(file) = self.files.get(name) else {
            if self.built_in.iter().any(|built_in| built_in == name) {
                return Ok(());
            }
            bail!(
                "the guest needs the module {name}, which is neither in the kernel package nor built in"
            );
        };
        self.state.insert(name.to_owned(), State::Resolving);
        let contents = contents(file, self.busybox)?;
        for dependency in dependencies(&contents) {
            self.add(&dependency)?;
        }
        self.modules.push(Module {
            file_name: format!("{name}.ko"),
            contents,
            is_for_volumes: false,
        });
        self.state.insert(name.to_owned(), State::Done);
        Ok(())
    }
}

/// Indexes all module files below a folder by module name.
fn index(folder: &Path, files: &mut BTreeMap<String, PathBuf>) -> Result<()> {
    for entry in fs::read_dir(folder).with_context(|| format!("list {}", folder.display()))? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            index(&path, files)?;
        } else if entry.file_name().to_string_lossy().contains(".ko") {
            files.insert(module_name(&path), path);
        }
    }
    Ok(())
}

/// Returns the kernel's name for a module file: `virtio-rng.ko.xz` is `virtio_rng`.
fn module_name(file: &Path) -> String {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    name.split(".ko")
        .next()
        .unwrap_or_default()
        .replace('-', "_")
}

/// Returns the names in the module's `depends=`.
fn dependencies(module: &[u8]) -> Vec<String> {
    const KEY: &[u8] = b"depends=";
    // The strings of .modinfo end with a zero. Splitting at zeros also separates the first one from the data before the
    // section.
    let value = module
        .split(|&byte| byte == 0)
        .find_map(|text| text.strip_prefix(KEY))
        .unwrap_or_default();
    let value = String::from_utf8_lossy(value);
    value
        .split(',')
        .filter(|name| !name.is_empty())
        .map(|name| name.replace('-', "_"))
        .collect()
}

/// Reads the module's ELF file, and decompresses it if necessary.
fn contents(file: &Path, busybox: &Path) -> Result<Vec<u8>> {
    let context = || format!("read kernel module {}", file.display());
    let extension = file.extension().unwrap_or_default().to_string_lossy();
    let contents =
        match extension.as_ref() {
            "ko" => fs::read(file).with_context(context)?,
            "gz" => process::output(Command::new(busybox).args(["zcat"]).arg(file))
                .with_context(context)?,
            "xz" => process::output(Command::new(busybox).args(["xzcat"]).arg(file))
                .with_context(context)?,
            "zst" => process::output(Command::new("zstd").args(["-dcq"]).arg(file))
                .with_context(context)?,
            other => bail!(
                "kernel module {} has an unsupported compression: {other}",
                file.display()
            ),
        };
    if !contents.starts_with(b"\x7fELF") {
        bail!("kernel module {} is not an ELF file", file.display());
    }
    Ok(without_signature(contents))
}

/// Cuts off the signature of a module. An emulated guest would spend a twentieth of its boot on checking them.
///
/// A signed module ends with the signature, a header of 12 bytes whose last four are its length, and a marker.
fn without_signature(mut module: Vec<u8>) -> Vec<u8> {
    let unsigned_length = || {
        let signed = module.strip_suffix(b"~Module signature appended~\n")?;
        let (rest, [.., a, b, c, d]) = signed.split_last_chunk::<12>()?;
        rest.len()
            .checked_sub(u32::from_be_bytes([*a, *b, *c, *d]) as usize)
    };
    if let Some(length) = unsigned_length() {
        module.truncate(length);
    }
    module
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn module(depends: &str) -> Vec<u8> {
        format!("\x7fELF..code..\0license=GPL\0softdep=pre: other\0depends={depends}\0intree=Y\0")
            .into_bytes()
    }

    /// Creates a module tree in which all required modules except the given ones are built in.
    fn tree(modules: &[(&str, &str)]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        let drivers = folder.path().join("kernel/drivers");
        fs::create_dir_all(&drivers).unwrap();
        for (name, depends) in modules {
            fs::write(drivers.join(format!("{name}.ko")), module(depends)).unwrap();
        }
        let is_module = |name: &str| {
            modules
                .iter()
                .any(|(module, _)| module.replace('-', "_") == name)
        };
        let built_in = REQUIRED
            .iter()
            .chain(FOR_VOLUMES)
            .filter(|name| !is_module(name))
            .map(|name| format!("kernel/x/{name}.ko\n"));
        fs::write(
            folder.path().join("modules.builtin"),
            built_in.collect::<String>(),
        )
        .unwrap();
        folder
    }

    fn order(folder: &Path) -> Result<Vec<String>> {
        Ok(collect(folder, Path::new("busybox"))?
            .into_iter()
            .map(|module| module.file_name)
            .collect())
    }

    #[test]
    fn only_a_signature_is_cut_off() {
        let signed = b"\x7fELFsig\0\0\x02\0\0\0\0\0\0\0\0\x03~Module signature appended~\n";
        assert_eq!(without_signature(signed.to_vec()), b"\x7fELF");
        assert_eq!(without_signature(module("a")), module("a"));
    }

    #[test]
    fn modules_come_after_their_dependencies() {
        let folder = tree(&[
            ("virtio_net", "virtio,net-failover"),
            ("net_failover", "failover"),
            ("failover", ""),
            ("virtio-rng", "virtio"),
            ("virtio", "virtio_ring"),
            ("virtio_ring", ""),
            ("not_needed", ""),
        ]);
        let expected = [
            "virtio_ring.ko",
            "virtio.ko",
            "failover.ko",
            "net_failover.ko",
            "virtio_net.ko",
            "virtio_rng.ko",
        ];
        assert_eq!(order(folder.path()).unwrap(), expected);
    }

    #[test]
    fn missing_module_is_an_error_unless_it_is_built_in() {
        let folder = tree(&[("virtio_net", "virtio")]);
        let error = order(folder.path()).unwrap_err().to_string();
        assert!(error.contains("the module virtio,"), "{error}");
    }

    #[test]
    fn dependency_cycle_is_an_error() {
        let folder = tree(&[("virtio_net", "a"), ("a", "b"), ("b", "a")]);
        assert!(
            order(folder.path())
                .unwrap_err()
                .to_string()
                .contains("depends on itself")
        );
    }

    #[test]
    fn file_that_is_not_a_module_is_an_error() {
        let folder = tree(&[("virtio_net", "")]);
        fs::write(folder.path().join("kernel/drivers/virtio_net.ko"), "text").unwrap();
        assert!(
            order(folder.path())
                .unwrap_err()
                .to_string()
                .contains("not an ELF")
        );
    }
}
