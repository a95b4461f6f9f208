//! Forms of a [`Launch`] in releases 0.1.0 and 0.2.0, and all conversions from and to them.
//!
//! They remain for programs that call or implement the old methods of `Driver`, and for `spec.json`, which older
//! releases must be able to read. They never gain a field.
#![allow(deprecated, reason = "this module converts the deprecated forms")]

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::launch::{Disk, Kernel, Launch, NetworkCard};
use crate::spec::{BaseDisk, PortForward, Seed, SpecError};

/// Description of one run of a vm, without its [`Equipment`]. It is also the format of `spec.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[deprecated(since = "0.3.0", note = "use `Launch`")]
pub struct LaunchSpec {
    /// The vm's id, also the name of its folder: 1 to 64 of `0-9`, `a-f` and `-`.
    pub vm: String,
    /// Name that users gave the vm. It is only displayed; lookups use the id.
    pub name: String,
    /// Number of the vm's placement; rises with each new placement.
    pub epoch: u64,
    /// Number of the start within an epoch; rises with each start that a user requests.
    pub run: u64,
    /// Number of restarts of this run after it had ended. The driver records it and [`list`](crate::Driver::list)
    /// returns it.
    pub restarts: u32,
    /// Virtual processors.
    pub vcpus: u32,
    /// Memory of the guest in MiB. The hypervisor needs some more for itself.
    pub memory_mib: u64,
    /// Kernel or disk that the guest boots from.
    pub boot: Boot,
    /// Size of the vm's own disk in bytes, at least the size of its base. If absent, the disk has the size of its base,
    /// and a vm without a base has no disk. An existing disk can grow, but not shrink.
    pub disk_bytes: Option<u64>,
    /// First-boot configuration for cloud-init, offered as a second, read-only disk.
    pub seed: Option<Seed>,
    /// Ports of this host that are forwarded to the guest.
    pub publish: Vec<PortForward>,
    /// Hardware address of the guest's network card.
    pub mac: [u8; 6],
}

/// Boot source of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[deprecated(since = "0.3.0", note = "use `Launch`")]
pub enum Boot {
    /// Linux kernel started directly, without firmware or boot loader.
    Kernel {
        /// The kernel (see [`inspect_kernel`](crate::inspect_kernel)).
        kernel: PathBuf,
        /// The initial ramdisk, when the kernel needs one.
        initrd: Option<PathBuf>,
        /// Kernel arguments. The driver adds a console and the arguments that the machine needs, unless they are set
        /// here.
        cmdline: String,
        /// Base image of the vm's disk, if it has one.
        root: Option<BaseDisk>,
    },
    /// Disk with its own boot loader.
    Disk(BaseDisk),
}

/// Additions to a [`LaunchSpec`]. The default adds nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
#[deprecated(since = "0.3.0", note = "use `Launch`")]
pub struct Equipment {
    /// True to boot a disk with UEFI firmware. Each vm keeps its own firmware variables.
    pub uefi: bool,
    /// True to offer the image as a CD, beside a disk that begins empty. The disk boots first once it can.
    pub cdrom: bool,
    /// True for a video card, a keyboard and a tablet as pointer. Guests that boot from a disk always have the first
    /// two.
    pub screen: bool,
    /// System UUID in the guest's SMBIOS tables.
    pub uuid: Option<[u8; 16]>,
    /// Public ssh key of an authority. With it, the first boot lets certificates of that authority log in as root
    /// through a tunnel, and installs the guest agent.
    pub login_authority: Option<String>,
}

impl LaunchSpec {
    /// Checks everything that does not depend on the host.
    pub fn validate(&self) -> Result<(), SpecError> {
        Launch::from(self).validate()
    }
}

impl Boot {
    /// Returns the base image of the vm's disk, if there is one.
    pub fn base(&self) -> Option<&BaseDisk> {
        match self {
            Boot::Kernel { root, .. } => root.as_ref(),
            Boot::Disk(base) => Some(base),
        }
    }
}

impl From<&LaunchSpec> for Launch {
    fn from(spec: &LaunchSpec) -> Self {
        join(spec, &Equipment::default())
    }
}

/// Converts the released forms into a launch.
pub(crate) fn join(spec: &LaunchSpec, equipment: &Equipment) -> Launch {
    let image = spec.boot.base().cloned();
    let (base, cdrom) = if equipment.cdrom {
        (None, image)
    } else {
        (image, None)
    };
    let has_disk = base.is_some() || spec.disk_bytes.is_some();
    let kernel = match &spec.boot {
        Boot::Kernel {
            kernel,
            initrd,
            cmdline,
            ..
        } => Some(Kernel::new(kernel, initrd.clone(), cmdline)),
        Boot::Disk(_) => None,
    };

    Launch {
        epoch: spec.epoch,
        run: spec.run,
        restarts: spec.restarts,
        kernel,
        uefi: equipment.uefi,
        disks: has_disk
            .then(|| Disk::new(base, spec.disk_bytes))
            .into_iter()
            .collect(),
        cdrom,
        network_cards: vec![NetworkCard {
            publish: spec.publish.clone(),
            ..NetworkCard::new(spec.mac)
        }],
        screen: equipment.screen,
        uuid: equipment.uuid,
        seed: spec.seed.clone(),
        login_authority: equipment.login_authority.clone(),
        ..Launch::new(&spec.vm, &spec.name, spec.vcpus, spec.memory_mib)
    }
}

/// Converts a valid launch into the released forms.
pub(crate) fn split(launch: &Launch) -> (LaunchSpec, Equipment) {
    let image = launch.images().next().cloned();
    let boot = match launch.kernel.clone() {
        Some(Kernel {
            path,
            initrd,
            cmdline,
        }) => Boot::Kernel {
            kernel: path,
            initrd,
            cmdline,
            root: image,
        },
        None => Boot::Disk(image.expect("a valid launch without a kernel has an image")),
    };
    let card = launch
        .network_cards
        .iter()
        .find(|card| card.lan.is_none())
        .expect("a valid launch has such a card");

    let spec = LaunchSpec {
        vm: launch.vm.clone(),
        name: launch.name.clone(),
        epoch: launch.epoch,
        run: launch.run,
        restarts: launch.restarts,
        vcpus: launch.vcpus,
        memory_mib: launch.memory_mib,
        boot,
        disk_bytes: launch.disks.first().and_then(|disk| disk.bytes),
        seed: launch.seed.clone(),
        publish: card.publish.clone(),
        mac: card.mac,
    };
    let equipment = Equipment {
        uefi: launch.uefi,
        cdrom: launch.cdrom.is_some(),
        screen: launch.screen,
        uuid: launch.uuid,
        login_authority: launch.login_authority.clone(),
    };
    (spec, equipment)
}

/// Content of `spec.json`.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct StoredLaunch(LaunchSpec);

impl StoredLaunch {
    /// Converts a valid launch. It loses its [`Equipment`] and its cards in LANs, and a CD becomes the base of its disk.
    pub(crate) fn new(launch: &Launch) -> Self {
        Self(split(launch).0)
    }

    pub(crate) fn launch(&self) -> Launch {
        Launch::from(&self.0)
    }
}
