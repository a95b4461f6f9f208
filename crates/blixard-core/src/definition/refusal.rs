//! Reasons to refuse a command about definitions and updates.

use serde::{Deserialize, Serialize};

use crate::cluster::Architecture;
use crate::document::GuestPath;
use crate::explanation::Explanation;
use crate::vm::VmName;
use crate::{ErrorCode, ImageName, VmId};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DefinitionRefusal {
    DiskCannotShrink {
        vm: VmName,
        from: String,
        to: String,
    },
    NeedsNewVm {
        property: String,
        vm: VmName,
        from: String,
        to: String,
    },
    NetworkOfRunningGuest {
        vm: VmName,
    },
    NoBios {
        image: ImageName,
    },
    CdNeedsDisk {
        image: ImageName,
    },
    DiskIsTooSmall {
        disk_mib: u64,
        image: ImageName,
        image_mib: u64,
    },
    FileWasNotRead {
        path: GuestPath,
    },
    NoContainer {
        vm: VmName,
        image: ImageName,
    },
    OtherArchitecture {
        vm: VmName,
        architecture: Architecture,
        image: ImageName,
    },
    Locked {
        vm: VmName,
    },
    ImageOfRunningGuest {
        vm: VmName,
    },
    CannotBeUpdated {
        vm: VmName,
        advice: String,
    },
    PortIsNotPublished {
        vm: VmName,
        port: String,
    },
    SettingsNeedContainer {
        image: ImageName,
    },
    VcpusOutOfRange {
        vcpus: u32,
        max: u32,
    },
    MemoryOutOfRange {
        mib: u64,
        min: u64,
        max: u64,
    },
    DiskOutOfRange {
        mib: u64,
        min: u64,
        max: u64,
    },
    KernelHasNoFirmware {
        image: ImageName,
    },
    HaCannotSuspend,
    NeedsCloudInit,
    NoNetworkCard,
    TwoCardsInLan {
        network: String,
    },
    TwoMainCards,
    LanCardHasRules,
    GatewayNeedsAddress,
    GatewayIsAddress {
        gateway: String,
    },
    AddressNeedsLan,
    RulesNeedIsolation,
    NeedsPrivateNetwork,
    PortIsZero {
        port: String,
    },
    PortsCollide {
        other: String,
        port: String,
    },
    FileNamedTwice {
        path: String,
    },
    SeedIsTooLarge {
        given: String,
        bytes: usize,
        max: usize,
    },
    VmIdTaken {
        id: VmId,
    },
    DiskCannotShrinkInMib {
        vm: VmName,
        mib: u64,
    },
    WasStarted {
        vm: VmName,
    },
}

impl DefinitionRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::DiskCannotShrink { vm, from, to } => Explanation::new(
                ErrorCode::NeedsNewVm,
                format!("the disk of VM {vm} has {from}, and cannot shrink to {to}"),
            )
            .then("keep its size"),
            Self::NeedsNewVm {
                property,
                vm,
                from,
                to,
            } => Explanation::new(
                ErrorCode::NeedsNewVm,
                format!(
                    "`{property}` of VM {vm} cannot change from {from} to {to}: that needs \
                     a new VM with a new disk"
                ),
            )
            .with_hint("keep the value, or create a new VM"),
            Self::NetworkOfRunningGuest { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("the network of VM {vm} cannot change while it runs"),
            )
            .then(format!("first `blixard vm stop {vm}`")),
            Self::NoBios { image } => Explanation::new(
                ErrorCode::Conflict,
                format!("image {image} is for arm64, which has no BIOS"),
            )
            .then("leave --firmware out"),
            Self::CdNeedsDisk { image } => {
                Explanation::new(ErrorCode::Conflict, format!("image {image} is a CD"))
                    .then("give the size of the disk to install on, as in --disk 20G")
            }
            Self::DiskIsTooSmall {
                disk_mib,
                image,
                image_mib,
            } => Explanation::new(
                ErrorCode::Conflict,
                format!(
                    "a disk of {disk_mib} MiB is smaller than that of image {image}, \
                     {image_mib} MiB"
                ),
            )
            .with_hint(format!("choose a disk of at least {image_mib} MiB")),
            Self::FileWasNotRead { path } => Explanation::new(
                ErrorCode::Conflict,
                format!("the content of {path} was not read"),
            )
            .then("try again"),
            Self::NoContainer { vm, image } => Explanation::new(
                ErrorCode::Conflict,
                format!(
                    "VM {vm} cannot change to image {image}: only a container changes to \
                     another container, so create a new VM"
                ),
            )
            .with_hint("keep the image, or create a new VM"),
            Self::OtherArchitecture {
                vm,
                architecture,
                image,
            } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} is for {architecture}, and image {image} is not"),
            )
            .then(format!("import it with --architecture {architecture}")),
            Self::Locked { vm } => Explanation::new(
                ErrorCode::Protected,
                format!("VM {vm} is locked, and an update replaces its root disk"),
            )
            .then(format!("first `blixard vm set {vm} --locked=off`")),
            Self::ImageOfRunningGuest { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("the image of VM {vm} cannot change while it runs"),
            )
            .then(format!("first `blixard vm stop {vm}`")),
            Self::CannotBeUpdated { vm, advice } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} cannot be updated: {advice}"),
            ),
            Self::PortIsNotPublished { vm, port } => {
                Explanation::invalid(format!("VM {vm} does not publish port {port} of its host"))
                    .with_hint(format!("`blixard vm show {vm}` shows the published ports"))
            }
            Self::SettingsNeedContainer { image } => Explanation::invalid(format!(
                "image {image} is not a container, so it takes no variables, command, user or \
                     folder for a volume"
            ))
            .then("use --user-data"),
            Self::VcpusOutOfRange { vcpus, max } => {
                Explanation::invalid(format!("{vcpus} CPUs are not possible"))
                    .then(format!("choose 1 to {max}"))
            }
            Self::MemoryOutOfRange { mib, min, max } => {
                Explanation::invalid(format!("{mib} MiB of memory are not possible"))
                    .then(format!("choose {min} to {max}"))
            }
            Self::DiskOutOfRange { mib, min, max } => {
                Explanation::invalid(format!("a disk of {mib} MiB is not possible"))
                    .then(format!("choose {min} to {max} MiB"))
            }
            Self::KernelHasNoFirmware { image } => Explanation::invalid(format!(
                "image {image} is a kernel, which boots without firmware or CD"
            ))
            .with_hint("leave out the firmware and the CD, or choose the image of a disk"),
            Self::HaCannotSuspend => Explanation::invalid(
                "a VM with --ha leaves a host that shuts down, so it cannot be suspended there",
            )
            .then("choose one"),
            Self::NeedsCloudInit => Explanation::invalid(
                "without cloud-init, a VM has no user data, keys, files, login or static address",
            )
            .then("remove them, or add --cloud-init"),
            Self::NoNetworkCard => Explanation::invalid("a VM needs a network card")
                .then("leave out `network_cards` for the default one"),
            Self::TwoCardsInLan { network } => {
                Explanation::invalid(format!("two cards are in network {network}"))
                    .then("remove one")
            }
            Self::TwoMainCards => {
                Explanation::invalid("only one card can be in the network private or user")
                    .then("remove one")
            }
            Self::LanCardHasRules => Explanation::invalid("a card in a LAN has no ports and rules")
                .then("give them to the card in the private network"),
            Self::GatewayNeedsAddress => {
                Explanation::invalid("a gateway needs a static address").then("add --ip")
            }
            Self::GatewayIsAddress { gateway } => {
                Explanation::invalid(format!("{gateway} is both address and gateway"))
                    .then("give the address of the LAN's router")
            }
            Self::AddressNeedsLan => {
                Explanation::invalid("only a card in a LAN has addresses of your choice")
                    .then("add --net with the name of a LAN")
            }
            Self::RulesNeedIsolation => {
                Explanation::invalid("rules have no effect on a VM that all others reach")
                    .then("add --isolate, or remove them")
            }
            Self::NeedsPrivateNetwork => {
                Explanation::invalid("rules, and ports on other hosts, need the private network")
                    .then("add --net private")
            }
            Self::PortIsZero { port } => Explanation::invalid(format!(
                "{port} is not a published port: ports are 1 to 65535"
            ))
            .with_hint("choose a port from 1 to 65535"),
            Self::PortsCollide { other, port } => Explanation::invalid(format!(
                "the published ports {other} and {port} cannot both listen on the host"
            ))
            .with_hint("choose another port of the host for one of them"),
            Self::FileNamedTwice { path } => Explanation::invalid(format!(
                "{path} is named twice among the files from documents"
            ))
            .with_hint("give each file a path of its own"),
            Self::SeedIsTooLarge { given, bytes, max } => Explanation::invalid(format!(
                "{given} are {bytes} bytes; at most {max} are allowed"
            ))
            .with_hint("shorten the user data, or let the guest download the large parts"),
            Self::VmIdTaken { id } => {
                Explanation::malformed(format!("a VM with the id {id} exists already"))
            }
            Self::DiskCannotShrinkInMib { vm, mib } => Explanation::invalid(format!(
                "the disk of VM {vm} has {mib} MiB, and cannot shrink"
            ))
            .with_hint("keep the size, or create a new VM"),
            Self::WasStarted { vm } => Explanation::invalid(format!(
                "VM {vm} has been started: its CD and its login cannot change"
            ))
            .with_hint("create a new VM"),
        }
    }
}
