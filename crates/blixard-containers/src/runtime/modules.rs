//! Selects modules of the kernel, and finds the order in which they load. Debian's package has no `modules.dep`, but
//! each module has strings such as `depends=fat,nls_base`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use crate::archive;

/// Beginnings of the paths of the modules that the kernel loads when a workload or a share needs them.
pub(super) const ON_DEMAND: [&str; 20] = [
    // Firewalls, VPNs and the networks of Docker.
    "net/bridge/",
    "net/ipv4/",
    "net/ipv6/",
    "net/netfilter/",
    "net/sched/",
    "drivers/net/dummy.",
    "drivers/net/ipvlan/",
    "drivers/net/macvlan.",
    "drivers/net/tun.",
    "drivers/net/veth.",
    "drivers/net/vxlan/",
    "drivers/net/wireguard/",
    // The images of Docker.
    "drivers/block/loop.",
    "fs/overlayfs/",
    // Shares. CIFS asks for its ciphers and its character set by name.
    "fs/nfs/",
    "fs/smb/client/",
    "fs/nls/nls_utf8.",
    "arch/x86/crypto/",
    "arch/arm64/crypto/",
    "crypto/",
];

/// The modules of one kernel, by their names.
#[derive(Default)]
pub(super) struct Modules {
    /// The kernel's release, as `uname -r` prints it.
    release: String,
    files: BTreeMap<String, Module>,
}

struct Module {
    /// Path below the folder `kernel`.
    path: String,
    packed: Vec<u8>,
}

/// Strings of a module that tell when to load it.
struct Facts {
    needed: Vec<String>,
    aliases: Vec<String>,
}

impl Module {
    fn unpacked(&self) -> anyhow::Result<Vec<u8>> {
        let mut content = Vec::new();
        archive::decompressed(&self.packed[..])?.read_to_end(&mut content)?;
        Ok(content)
    }
}

impl Facts {
    fn of(content: &[u8]) -> Self {
        let mut needed = Vec::new();
        let mut aliases = Vec::new();
        for string in content.split(|byte| *byte == 0) {
            if let Some(list) = string.strip_prefix(b"depends=") {
                let list = String::from_utf8_lossy(list).replace('-', "_");
                needed.extend(list.split_terminator(',').map(str::to_owned));
            } else if let Some(alias) = string.strip_prefix(b"alias=") {
                aliases.push(String::from_utf8_lossy(alias).into_owned());
            }
        }
        Self { needed, aliases }
    }
}

impl Modules {
    /// Adds a file of the package, such as `usr/lib/modules/RELEASE/kernel/fs/fat/vfat.ko.xz`.
    pub(super) fn add(&mut self, path: &str, packed: Vec<u8>) {
        let Some((folder, path)) = path.split_once("/kernel/") else {
            return;
        };
        let file = path.rsplit('/').next().unwrap_or(path);
        let Some((name, _)) = file.split_once(".ko") else {
            return;
        };
        self.release = folder.rsplit('/').next().unwrap_or(folder).to_owned();
        let path = path.to_owned();
        self.files
            .insert(name.replace('-', "_"), Module { path, packed });
    }

    /// Returns modules and those that they need, unpacked, except the `loaded` ones. Their file names have the order
    /// of loading. A name without a module is built into the kernel.
    pub(super) fn numbered(
        &self,
        names: &[&str],
        loaded: &mut BTreeSet<String>,
    ) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
        let facts = self.facts_of(names.iter().copied())?;
        let mut ordered = Vec::new();
        for name in names {
            append_in_order(name, &facts, loaded, &mut ordered);
        }

        let mut files = Vec::new();
        for (index, name) in ordered.into_iter().enumerate() {
            files.push((
                format!("{index:02}-{name}.ko"),
                self.files[name].unpacked()?,
            ));
        }
        Ok(files)
    }

    /// Returns the files for `modprobe`, by their paths below `/lib/modules`.
    pub(super) fn on_demand(&self) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
        let mut wanted = Vec::new();
        for (name, module) in &self.files {
            if ON_DEMAND.iter().any(|start| module.path.starts_with(start)) {
                wanted.push(name.as_str());
            }
        }
        let facts = self.facts_of(wanted)?;

        let release = &self.release;
        let mut files = Vec::new();
        let mut dependencies = String::new();
        let mut aliases = String::new();
        for (name, own) in &facts {
            let module = &self.files[name];
            files.push((format!("{release}/{}", module.path), module.packed.clone()));

            // A line begins with its module, and modprobe loads the others from the last to the first.
            let mut ordered = Vec::new();
            append_in_order(name, &facts, &mut BTreeSet::new(), &mut ordered);
            dependencies += &format!("{}:", module.path);
            for needed in ordered.into_iter().rev().skip(1) {
                dependencies += &format!(" {}", self.files[needed].path);
            }
            dependencies.push('\n');

            for alias in &own.aliases {
                aliases += &format!("alias {alias} {name}\n");
            }
        }
        files.push((format!("{release}/modules.dep"), dependencies.into_bytes()));
        files.push((format!("{release}/modules.alias"), aliases.into_bytes()));
        Ok(files)
    }

    /// Reads the facts of modules, and of all that they need.
    fn facts_of<'a>(
        &self,
        names: impl IntoIterator<Item = &'a str>,
    ) -> anyhow::Result<BTreeMap<String, Facts>> {
        let mut waiting = Vec::from_iter(names.into_iter().map(str::to_owned));
        let mut found = BTreeMap::new();
        while let Some(name) = waiting.pop() {
            if let Some(module) = self.files.get(&name)
                && !found.contains_key(&name)
            {
                let facts = Facts::of(&module.unpacked()?);
                waiting.extend(facts.needed.iter().cloned());
                found.insert(name, facts);
            }
        }
        Ok(found)
    }
}

/// Appends a module after those that it needs, unless it is `loaded`.
fn append_in_order<'a>(
    name: &str,
    facts: &'a BTreeMap<String, Facts>,
    loaded: &mut BTreeSet<String>,
    ordered: &mut Vec<&'a str>,
) {
    let Some((name, own)) = facts.get_key_value(name) else {
        return;
    };
    if !loaded.insert(name.clone()) {
        return;
    }
    for needed in &own.needed {
        append_in_order(needed, facts, loaded, ordered);
    }
    ordered.push(name);
}
