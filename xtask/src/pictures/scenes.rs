//! The pictures, each with the clicks that lead to it.

use Step::{Click, Enter, See, Until};

/// One picture.
pub(super) struct Scene {
    /// Path below `docs/`.
    pub(super) file: &'static str,
    /// Page of the dashboard at which the steps begin.
    pub(super) address: &'static str,
    pub(super) steps: &'static [Step],
    pub(super) frame: Frame,
    pub(super) window_height: u32,
}

/// Part of the window that a picture shows.
pub(super) enum Frame {
    Window,
    /// The page without the navigation.
    Page,
    Dialog,
}

/// Action in the browser. Each waits until it is possible.
#[derive(Debug)]
pub(super) enum Step {
    Open(&'static str),
    /// Clicks the last control whose text begins like this.
    Click(&'static str),
    /// Gives a value to the field with this name or label.
    Enter(&'static str, &'static str),
    See(&'static str),
    /// Waits until a JavaScript expression is true.
    Until(&'static str),
}

/// Height at which no dialog has to scroll.
const TALL: u32 = 1500;
/// True when the first graph has ten samples, which is half of its shortest span.
const HAS_HISTORY: &str =
    "document.querySelector('.graph path')?.getAttribute('d').split(' ').length >= 10";

const fn page(
    file: &'static str,
    address: &'static str,
    window_height: u32,
    steps: &'static [Step],
) -> Scene {
    Scene {
        file,
        address,
        steps,
        frame: Frame::Page,
        window_height,
    }
}

const fn dialog(file: &'static str, address: &'static str, steps: &'static [Step]) -> Scene {
    Scene {
        file,
        address,
        steps,
        frame: Frame::Dialog,
        window_height: TALL,
    }
}

/// Pictures of the cluster while all hosts are up.
pub(super) const HEALTHY: &[Scene] = &[
    dialog(
        "pictures/create-vm.png",
        "vms",
        &[
            Click("Create VM"),
            Enter("name", "blog"),
            Enter("image", "debian"),
            Click("Add a volume"),
            Enter("Name of volume 1", "posts"),
            Click("Add a port"),
            Enter("Host port 1", "8088"),
            Enter("Guest port 1", "80"),
            Click("Nightly backup"),
            See("--disk 10G"),
        ],
    ),
    dialog(
        "pictures/create-from-iso.png",
        "vms",
        &[
            Click("Create VM"),
            Click("Installer (ISO)"),
            Enter("name", "desktop"),
            Enter("iso", ":url"),
            Enter("url", "https://example.org/installer.iso"),
            See("--disk 20G"),
        ],
    ),
    dialog(
        "pictures/create-container.png",
        "vms",
        &[
            Click("Create VM"),
            Click("Container"),
            Enter("name", "db"),
            Enter("container", "docker.io/library/postgres:17"),
            Click("Add a volume"),
            Enter("Name of volume 1", "data"),
            Enter("Path of volume 1", "/var/lib/postgresql/data"),
            See("first pulls"),
        ],
    ),
    dialog(
        "pictures/protection.png",
        "vms/web",
        &[
            Click("Edit"),
            Click("Both"),
            Click("Protection in detail"),
            Until("document.querySelector('dialog .changes li')"),
        ],
    ),
    page(
        "pictures/snapshots.png",
        "vms/shop/snapshots",
        380,
        &[See("new-catalog")],
    ),
    page(
        "pictures/backups.png",
        "backups",
        590,
        &[See("added"), See("Scheduled for")],
    ),
    dialog(
        "pictures/policy.png",
        "policies",
        &[
            Click("Add policy"),
            Enter("name", "prod"),
            Enter("labels", "env=prod"),
            Click("Both"),
            Enter("Snapshots", "hourly"),
            See("VMs that have these labels"),
        ],
    ),
    page("pictures/volumes.png", "volumes", 360, &[See("uploads")]),
    page("pictures/pools.png", "pools", 480, &[See("data directory")]),
    dialog(
        "pictures/devices.png",
        "devices",
        &[
            Click("Name a device"),
            Enter("device", "zigbee"),
            Enter("host", "2"),
            Enter("usb", "10c4:ea60"),
        ],
    ),
    dialog(
        "pictures/migrate.png",
        "vms/git",
        &[Click("Migrate"), See("The guest continues on")],
    ),
    dialog(
        "pictures/add-host.png",
        "hosts",
        &[Click("Add host"), Enter("destination", "root@garage")],
    ),
    page("pictures/trash.png", "trash", 300, &[See("old-test")]),
    page("pictures/projects.png", "projects", 360, &[See("1 of 5")]),
    page(
        "pictures/vm.png",
        "vms/shop",
        792,
        &[Click("10 min"), Until(HAS_HISTORY)],
    ),
];

/// Pictures after the loss of `rack`. They bring `wiki` back.
pub(super) const OUTAGE: &[Scene] = &[
    Scene {
        file: "dashboard.png",
        address: "nodes",
        steps: &[
            See("1 VM came back, 1 is down"),
            Until("document.querySelector('.outage .badge.good')"),
            Until("document.querySelector('.band.paths span')"),
        ],
        frame: Frame::Window,
        window_height: 822,
    },
    dialog(
        "pictures/bring-back.png",
        "nodes",
        &[Click("Bring back"), Click("I have made sure")],
    ),
    page(
        "pictures/operations.png",
        "nodes",
        760,
        &[
            Click("Bring back"),
            Click("I have made sure"),
            Click("Bring back"),
            See("wiki is back"),
            Step::Open("operations"),
            See("Recovery of VM wiki"),
        ],
    ),
];

/// Picture after the return of `rack`.
pub(super) const LAST_WRITES: Scene = page(
    "pictures/last-writes.png",
    "nodes",
    744,
    &[
        See("All 3 hosts are up"),
        Until("document.querySelectorAll('.last-writes').length === 2"),
    ],
);
