//! Description of one run of a VM: plain data, validated before a driver uses it.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use blixard_core::limits::{CDS_MAX, NETWORK_CARDS_MAX};
use blixard_core::{CardModel, LanAddress};

use crate::bridge::Port;
use crate::devices::TAP_FD;
use crate::hardware::LaunchHardware;
use crate::permit::LeaseTerms;
use crate::pools::PoolFolder;
use crate::spec::{
    BaseDisk, CMDLINE_BYTES_MAX, DISK_BYTES_MAX, MEMORY_MIB_MIN, PORTS_MAX, PortForward, Seed,
    SpecError, VCPUS_MAX, VM_ID_CHARS_MAX, ensure, is_vm_id,
};

/// Maximum number of disks. The folder of a VM has a file name for one.
pub(crate) const DISKS_MAX: usize = 1;
/// Maximum number of volumes, and the length of their serial numbers.
pub(crate) const VOLUMES_MAX: usize = 8;
const SERIAL_CHARS_MAX: usize = 36;

/// Complete description of one run of a VM.
///
/// A guest without a [`kernel`](Launch::kernel) boots from its first disk, or from its CD while that disk cannot boot.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Launch {
    /// The VM's id, also the name of its folder: 1 to 64 of `0-9`, `a-f` and `-`.
    pub vm: String,
    /// Name that users gave the VM. It is only displayed; lookups use the id.
    pub name: String,
    /// Number of the VM's placement; rises with each new placement.
    pub epoch: u64,
    /// Number of the start within an epoch; rises with each start that a user requests.
    pub run: u64,
    /// Number of restarts of this run after it had ended. The driver records it and [`list`](crate::control::RunControl::list)
    /// returns it.
    pub restarts: u32,
    /// Virtual CPUs.
    pub vcpus: u32,
    /// Memory of the guest in MiB. The hypervisor needs some more for itself.
    pub memory_mib: u64,
    /// Kernel that is started directly, without a boot loader.
    pub kernel: Option<Kernel>,
    /// True for UEFI firmware. Each VM keeps its own firmware variables.
    pub uefi: bool,
    /// The VM's own disks, in the order in which the guest names them. Drivers support at most one.
    pub disks: Vec<Disk>,
    /// Volumes, whose files must exist.
    pub volumes: Vec<Volume>,
    /// Image in the CD drive. It must be complete, and the VM needs a disk without a base.
    pub cdrom: Option<BaseDisk>,
    /// Network cards, in the order in which the guest names them. Exactly one is in no LAN.
    pub network_cards: Vec<NetworkCard>,
    /// True for a video card, a keyboard and a tablet as pointer. Guests without a kernel always have the first two.
    pub screen: bool,
    /// System UUID in the guest's SMBIOS tables.
    pub uuid: Option<[u8; 16]>,
    /// First-boot configuration for cloud-init, offered as a read-only disk after the others.
    pub seed: Option<Seed>,
    /// Public ssh key of an authority. With it, the first boot lets certificates of that authority log in as root
    /// through a tunnel, and installs the guest agent. It needs a seed.
    pub login_authority: Option<String>,
    /// Settings for the workload of a container. They need a seed.
    pub workload: Option<crate::Workload>,
    /// Lease under which the guest runs from its start. It stays paused until a permit covers it.
    pub lease: Option<LeaseTerms>,
    /// One of QEMU's CPU models, in place of the host's CPU.
    pub cpu_model: Option<String>,
    /// Version of the standard PC or of ARM's machine `virt`, in place of the newest one.
    pub machine_type: Option<String>,
    /// True to suspend the guest when the host shuts down. The next launch of its run continues it.
    pub suspends_with_host: bool,
    /// Earlier run whose suspended guest continues, in place of a boot.
    pub resumes_run: Option<u64>,
    /// Id of the migration that brings the guest from another host.
    pub arrival: Option<String>,
    /// Optional hardware.
    pub hardware: LaunchHardware,
}

/// Linux kernel that is started directly.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Kernel {
    /// Absolute path of the kernel (see [`kernel_architecture`](crate::kernel_architecture)).
    pub path: PathBuf,
    /// Absolute path of the initial ramdisk, when the kernel needs one.
    pub initrd: Option<PathBuf>,
    /// Kernel arguments. The driver adds a console and the arguments that the machine needs, unless they are set here.
    pub cmdline: String,
}

/// Disk that a guest writes to. It keeps its content from one run to the next.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Disk {
    /// Image with the first content of the disk. Without one, the disk begins empty.
    pub base: Option<BaseDisk>,
    /// Size in bytes, at least that of the base, which is also the default. An existing disk can grow, but not shrink.
    pub bytes: Option<u64>,
    /// False if the disk has been made before: the launch then fails if its file is missing. Even with true, a driver
    /// does not create a disk again while the VM's folder shows that it had one.
    pub may_create: bool,
    /// Pool in which a new file for it is created.
    #[doc(hidden)]
    pub pool: PoolFolder,
}

/// Disk with a folder of its own. On a virtio bus, a running guest can get and lose it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Volume {
    /// Its id, also the name of its folder: 1 to 64 of `0-9`, `a-f` and `-`.
    pub id: String,
    /// Serial number that the guest reads: 1 to 36 of `0-9`, `a-z` and `-`.
    pub serial: String,
    /// Size in bytes. It can grow, but not shrink.
    pub bytes: u64,
    /// Pool in which a new file for it is created.
    #[doc(hidden)]
    pub pool: PoolFolder,
}

/// Network card of a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NetworkCard {
    /// Hardware address.
    pub mac: [u8; 6],
    /// Ports of this host that the hypervisor forwards to a card without a router.
    pub publish: Vec<PortForward>,
    /// Folder of the router that gives the card a tap. Without one, the card is behind a NAT of its own.
    pub router: Option<PathBuf>,
    /// LAN that the card is in. Such a card uses neither a router nor a NAT of its own.
    pub lan: Option<Lan>,
    /// Model that the guest sees.
    pub model: CardModel,
}

/// Connection of a card to a bridge of the host.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lan {
    /// Name of the bridge.
    pub bridge: String,
    /// VLAN of the bridge that the guest sees without tags.
    pub vlan: Option<u16>,
    /// Static address, for the seed. Without one, the guest uses DHCP.
    pub address: Option<LanAddress>,
    /// Default gateway for the static address.
    pub gateway: Option<Ipv4Addr>,
}

impl Launch {
    /// Describes run 1 in epoch 1 of a VM of this size. The caller adds something to boot from, and a network card.
    pub fn new(
        vm: impl Into<String>,
        name: impl Into<String>,
        vcpus: u32,
        memory_mib: u64,
    ) -> Self {
        Self {
            vm: vm.into(),
            name: name.into(),
            epoch: 1,
            run: 1,
            restarts: 0,
            vcpus,
            memory_mib,
            kernel: None,
            uefi: false,
            disks: vec![],
            volumes: vec![],
            cdrom: None,
            network_cards: vec![],
            screen: false,
            uuid: None,
            seed: None,
            login_authority: None,
            workload: None,
            lease: None,
            cpu_model: None,
            machine_type: None,
            suspends_with_host: false,
            resumes_run: None,
            arrival: None,
            hardware: LaunchHardware::default(),
        }
    }

    /// Returns true if the guest's image was made from a container.
    pub(crate) fn is_container(&self) -> bool {
        let mark = blixard_core::Manifest::CONTAINER_MARK;
        let kernel = self.kernel.as_ref();
        kernel.is_some_and(|kernel| kernel.cmdline.starts_with(mark))
    }

    /// Checks everything that does not depend on the host.
    pub fn validate(&self) -> Result<(), SpecError> {
        ensure(is_vm_id(&self.vm), "vm", || {
            format!(
                "`{}` is not 1 to {VM_ID_CHARS_MAX} characters of 0-9, a-f and -",
                self.vm.escape_debug()
            )
        })?;
        ensure(
            !self.name.is_empty()
                && self.name.len() <= 255
                && !self.name.chars().any(char::is_control),
            "name",
            || "must have 1 to 255 bytes and no control characters".into(),
        )?;
        ensure((1..=VCPUS_MAX).contains(&self.vcpus), "vcpus", || {
            format!("{} is not between 1 and {VCPUS_MAX}", self.vcpus)
        })?;
        ensure(self.memory_mib >= MEMORY_MIB_MIN, "memory_mib", || {
            format!(
                "{} MiB is less than the {MEMORY_MIB_MIN} MiB that any guest needs",
                self.memory_mib
            )
        })?;

        ensure(self.disks.len() <= DISKS_MAX, "disks", || {
            format!(
                "a VM can have {DISKS_MAX} disk, and this one has {}",
                self.disks.len()
            )
        })?;
        let outside_lans = self
            .network_cards
            .iter()
            .filter(|card| card.lan.is_none())
            .count();
        ensure(
            outside_lans == 1 && self.network_cards.len() <= NETWORK_CARDS_MAX,
            "network_cards",
            || {
                format!(
                    "a VM needs exactly 1 network card outside of LANs, and can have {NETWORK_CARDS_MAX} in all"
                )
            },
        )?;
        ensure(self.volumes.len() <= VOLUMES_MAX, "volumes", || {
            format!("a VM can have {VOLUMES_MAX}")
        })?;
        ensure(self.hardware.cds.len() <= CDS_MAX, "cds", || {
            format!("a VM can have {CDS_MAX}")
        })?;
        ensure(
            self.cpu_model
                .iter()
                .chain(&self.machine_type)
                .chain(self.hardware.cpu_features.keys())
                .all(|name| has_only_name_chars(name)),
            "cpu_model",
            || "is not a name".into(),
        )?;

        self.disks.iter().try_for_each(Disk::validate)?;
        self.volumes.iter().try_for_each(Volume::validate)?;
        self.network_cards
            .iter()
            .try_for_each(NetworkCard::validate)?;

        self.validate_boot()?;
        self.seed.iter().try_for_each(Seed::validate)
    }

    fn validate_boot(&self) -> Result<(), SpecError> {
        let images = self.images().count();
        ensure(self.kernel.is_some() || images > 0, "boot", || {
            "needs a kernel, a CD or a disk with a base".into()
        })?;
        ensure(self.cdrom.is_none() || images == 1, "cdrom", || {
            "needs a disk without a base".into()
        })?;

        let mut paths = vec![];
        if let Some(Kernel {
            path,
            initrd,
            cmdline,
        }) = &self.kernel
        {
            ensure(cmdline.len() <= CMDLINE_BYTES_MAX, "cmdline", || {
                format!(
                    "{} bytes are more than the {CMDLINE_BYTES_MAX} that are allowed",
                    cmdline.len()
                )
            })?;
            ensure(!cmdline.chars().any(char::is_control), "cmdline", || {
                "must not have control characters".into()
            })?;
            paths.push(path);
            paths.extend(initrd);
        }
        for image in self.images().chain(self.hardware.cds.iter().flatten()) {
            paths.push(&image.path);
            paths.extend(image.lazy.as_ref().map(|lazy| &lazy.server));
        }

        for path in paths {
            // The hypervisor runs in another folder, where a relative path would name another file.
            ensure(path.is_absolute(), "boot", || {
                format!("{} is not an absolute path", path.display())
            })?;
            ensure(path.to_str().is_some(), "boot", || {
                format!("{} is not valid UTF-8", path.display())
            })?;
        }
        Ok(())
    }

    /// Returns the port of the card with this index, if that is in a LAN.
    pub(crate) fn bridge_port(&self, index: usize) -> Option<Port> {
        let card = self.network_cards.get(index)?;
        let Lan { bridge, vlan, .. } = card.lan.clone()?;
        let tap = format!("blx{:.10}{index}", self.vm);
        Some(Port {
            descriptor: TAP_FD + 1 + index as i32,
            tap,
            bridge,
            vlan,
            mac: card.mac,
        })
    }

    /// Returns the ids of the folders with its disks.
    pub(crate) fn disk_ids(&self) -> impl Iterator<Item = &str> {
        let volumes = self.volumes.iter().map(|volume| volume.id.as_str());
        volumes.chain([self.vm.as_str()])
    }

    /// Returns the bases of the disks, then the CD.
    pub(crate) fn images(&self) -> impl Iterator<Item = &BaseDisk> {
        self.disks
            .iter()
            .filter_map(|disk| disk.base.as_ref())
            .chain(&self.cdrom)
    }

    /// Returns the image in each CD drive.
    pub(crate) fn cd_drives(&self) -> Vec<Option<BaseDisk>> {
        if self.hardware.cds.is_empty() && self.cdrom.is_some() {
            return vec![self.cdrom.clone()];
        }
        self.hardware.cds.clone()
    }

    /// Returns the image that the guest reads from a server, if there is one.
    pub(crate) fn lazy_image(&self) -> Option<&BaseDisk> {
        self.images().find(|image| image.lazy.is_some())
    }
}

fn has_only_name_chars(text: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

impl Kernel {
    /// Describes a kernel.
    pub fn new(
        path: impl Into<PathBuf>,
        initrd: Option<PathBuf>,
        cmdline: impl Into<String>,
    ) -> Self {
        Self {
            path: path.into(),
            initrd,
            cmdline: cmdline.into(),
        }
    }
}

impl Disk {
    /// Describes a disk that may be created. It needs a base, a size, or both.
    pub fn new(base: Option<BaseDisk>, bytes: Option<u64>) -> Self {
        Self {
            base,
            bytes,
            may_create: true,
            pool: PoolFolder::Root,
        }
    }

    fn validate(&self) -> Result<(), SpecError> {
        match self.bytes {
            Some(bytes) => ensure((1..=DISK_BYTES_MAX).contains(&bytes), "disk_bytes", || {
                format!("{bytes} is not between 1 and {DISK_BYTES_MAX}")
            }),
            None => ensure(self.base.is_some(), "disk_bytes", || {
                "a disk without a base needs a size".into()
            }),
        }
    }
}

impl Volume {
    /// Describes a volume.
    pub fn new(id: impl Into<String>, serial: impl Into<String>, bytes: u64) -> Self {
        Self {
            id: id.into(),
            serial: serial.into(),
            bytes,
            pool: PoolFolder::Root,
        }
    }

    pub(crate) fn validate(&self) -> Result<(), SpecError> {
        let is_serial = (1..=SERIAL_CHARS_MAX).contains(&self.serial.len())
            && self
                .serial
                .chars()
                .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
        ensure(
            is_vm_id(&self.id) && is_serial && (1..=DISK_BYTES_MAX).contains(&self.bytes),
            "volumes",
            || format!("{self:?} has an invalid id, serial number or size"),
        )
    }
}

impl Lan {
    /// Describes the connection of a card that uses DHCP.
    pub fn new(bridge: impl Into<String>, vlan: Option<u16>) -> Self {
        Self {
            bridge: bridge.into(),
            vlan,
            address: None,
            gateway: None,
        }
    }
}

impl NetworkCard {
    /// Describes a card without published ports.
    pub fn new(mac: [u8; 6]) -> Self {
        Self {
            mac,
            publish: vec![],
            router: None,
            lan: None,
            model: CardModel::Virtio,
        }
    }

    fn validate(&self) -> Result<(), SpecError> {
        ensure(self.mac[0] & 1 == 0, "mac", || {
            "is a group address: the lowest bit of its first byte must be 0".into()
        })?;
        ensure(
            self.lan
                .iter()
                .all(|lan| !lan.bridge.is_empty() && has_only_name_chars(&lan.bridge)),
            "bridge",
            || "is not the name of a device".into(),
        )?;
        ensure(self.publish.len() <= PORTS_MAX, "publish", || {
            format!(
                "{} ports are more than the {PORTS_MAX} that are allowed",
                self.publish.len()
            )
        })?;

        for (index, port) in self.publish.iter().enumerate() {
            ensure(
                port.host_port != 0 && port.guest_port != 0,
                "publish",
                || format!("{port}: port 0 is not a port"),
            )?;
            ensure(port.host_addr.is_ipv4(), "publish", || {
                format!("{port}: QEMU's user network listens on IPv4 addresses only; name one")
            })?;
            let twice = self.publish[..index].iter().any(|other| {
                (other.host_addr, other.host_port, other.protocol)
                    == (port.host_addr, port.host_port, port.protocol)
            });
            ensure(!twice, "publish", || format!("{port} is named twice"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::spec::{DiskFormat, LazyBase, Protocol, USER_DATA_BYTES_MAX};

    /// Returns a valid launch, which tests then modify.
    pub(crate) fn sample() -> Launch {
        Launch {
            epoch: 3,
            run: 2,
            kernel: Some(Kernel::new(
                "/images/vmlinuz",
                Some("/images/initrd.gz".into()),
                "quiet",
            )),
            network_cards: vec![NetworkCard::new([0x52, 0x54, 0, 1, 2, 3])],
            ..Launch::new("0f1e2d3c-0000-4000-8000-000000000001", "web", 2, 256)
        }
    }

    pub(crate) fn image(path: impl Into<PathBuf>) -> BaseDisk {
        BaseDisk {
            path: path.into(),
            format: DiskFormat::Raw,
            lazy: None,
        }
    }

    fn refused(field: &str, change: impl FnOnce(&mut Launch)) {
        let mut launch = sample();
        change(&mut launch);
        assert_eq!(launch.validate().expect_err("must be refused").field, field);
    }

    #[test]
    fn each_invalid_field_is_named() {
        assert_eq!(sample().validate(), Ok(()));
        for vm in ["", "..", "a/b", "A", "web", &"a".repeat(65)] {
            refused("vm", |launch| launch.vm = vm.into());
        }
        refused("name", |launch| launch.name = "a\nb".into());
        refused("vcpus", |launch| launch.vcpus = 0);
        refused("memory_mib", |launch| launch.memory_mib = 1);
        refused("cmdline", |launch| {
            launch.kernel = Some(Kernel::new("/kernel", None, "a\nb"))
        });

        let over = |base| vec![Disk::new(Some(base), None)];
        let lazy = Some(LazyBase {
            server: "relative".into(),
            virtual_bytes: 1,
            patience_s: 1,
        });
        refused("disks", |launch| {
            launch.disks = vec![Disk::new(None, Some(512)); 2]
        });
        refused("disk_bytes", |launch| {
            launch.disks = vec![Disk::new(None, Some(0))]
        });
        refused("disk_bytes", |launch| {
            launch.disks = vec![Disk::new(None, None)]
        });
        refused("volumes", |launch| {
            launch.volumes = vec![Volume::new("../a", "data", 512)]
        });
        refused("volumes", |launch| {
            launch.volumes = vec![Volume::new("a", "data,lun=1", 512)]
        });
        refused("boot", |launch| launch.kernel = None);
        refused("boot", |launch| launch.disks = over(image("relative.img")));
        refused("boot", |launch| {
            launch.disks = over(BaseDisk {
                lazy,
                ..image("/image")
            })
        });
        refused("cdrom", |launch| {
            launch.disks = over(image("/image"));
            launch.cdrom = Some(image("/cd"));
        });

        refused("network_cards", |launch| launch.network_cards.clear());
        refused("network_cards", |launch| {
            launch.network_cards.push(NetworkCard::new([2; 6]))
        });
        refused("mac", |launch| launch.network_cards[0].mac[0] = 1);
        let port = PortForward {
            host_addr: [127, 0, 0, 1].into(),
            host_port: 8080,
            guest_port: 80,
            protocol: Protocol::Tcp,
        };
        for publish in [
            vec![PortForward {
                host_port: 0,
                ..port
            }],
            vec![
                port,
                PortForward {
                    guest_port: 81,
                    ..port
                },
            ],
            vec![PortForward {
                host_addr: std::net::Ipv6Addr::LOCALHOST.into(),
                ..port
            }],
        ] {
            refused("publish", |launch| {
                launch.network_cards[0].publish = publish
            });
        }

        let seed = Seed {
            hostname: "web".into(),
            instance_id: "i".into(),
            ..Seed::default()
        };
        for (field, seed) in [
            (
                "seed.hostname",
                Seed {
                    hostname: "-web".into(),
                    ..seed.clone()
                },
            ),
            (
                "seed.ssh_keys",
                Seed {
                    ssh_keys: vec!["a\nb".into()],
                    ..seed.clone()
                },
            ),
            (
                "seed.user_data",
                Seed {
                    user_data: Some("x".repeat(USER_DATA_BYTES_MAX + 1)),
                    ..seed
                },
            ),
        ] {
            refused(field, |launch| launch.seed = Some(seed));
        }
    }
}
