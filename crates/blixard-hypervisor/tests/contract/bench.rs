//! Test bench: a root folder, a driver on it, and launches that it can run.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use blixard_hypervisor::control::RunControl;
use blixard_hypervisor::{
    AcceleratorChoice, BaseDisk, Disk, DiskFormat, FakeDriver, FakeScript, Kernel, Launch,
    LogPosition, NetworkCard, ObservedVm, QemuDriver, QemuOptions, VmDriver, VmState,
};

/// First argument that makes this program a guard.
pub(crate) const GUARD_ARGUMENT: &str = "guard";
/// First argument that makes this program launch a vm and wait to be killed.
pub(crate) const LAUNCH_ARGUMENT: &str = "launch";
/// Environment variable with the path of the QEMU under test. Without it, the driver searches for one.
pub(crate) const QEMU_VARIABLE: &str = "CONTRACT_QEMU";
/// Line that the test guest prints when its shell is ready.
pub(crate) const READY: &str = "blixard-guest: ready";
/// Time limit of each wait in the tests, long enough for a busy host.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Driver under test, with the launches that the contract needs.
pub(crate) trait Bench {
    /// Opens a driver on this bench's root folder, like a new process does.
    fn open(&self) -> Box<dyn VmDriver>;
    /// Returns a vm that prints the ready line, offers a console, and obeys a stop.
    fn responsive(&self) -> Launch;
    /// Returns a vm that runs but never obeys a stop.
    fn unresponsive(&self) -> Launch;
    /// Returns a vm that cannot start, and a word of the expected error.
    fn failing(&self) -> (Launch, &'static str);
    fn root(&self) -> &Path;
}

/// Bench with QEMU and a minimal Linux guest.
pub(crate) struct QemuBench {
    dir: tempfile::TempDir,
    root: PathBuf,
    /// QEMU of this bench, in place of the one under test.
    qemu: Option<PathBuf>,
}

impl QemuBench {
    pub(crate) fn new() -> QemuBench {
        let dir = tempfile::tempdir().unwrap();
        // Longer than a socket address can hold, because users' data folders can be.
        let root = dir.path().join("d".repeat(150));
        QemuBench {
            dir,
            root,
            qemu: None,
        }
    }

    /// Creates a bench with QEMU 7.2, the version of Debian 12.
    pub(crate) fn with_qemu_7_2() -> QemuBench {
        let link =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/qemu-7.2/qemu-system-x86_64");
        let qemu = link
            .canonicalize()
            .expect("QEMU 7.2 is missing: run `cargo xtask setup` first");
        let version = Command::new(&qemu).arg("--version").output().unwrap();
        assert!(
            version.stdout.starts_with(b"QEMU emulator version 7.2."),
            "{version:?}"
        );

        let mut bench = Self::new();
        bench.qemu = Some(qemu);
        bench
    }

    pub(crate) fn driver(&self) -> QemuDriver {
        self.driver_with(AcceleratorChoice::Tcg)
    }

    pub(crate) fn driver_with(&self, accelerator: AcceleratorChoice) -> QemuDriver {
        let mut options = qemu_options(accelerator);
        if let Some(qemu) = &self.qemu {
            options.qemu = qemu.clone();
        }
        QemuDriver::new(&self.root, guard_command(), options).unwrap()
    }

    pub(crate) fn driver_on(root: &Path, accelerator: AcceleratorChoice) -> QemuDriver {
        QemuDriver::new(root, guard_command(), qemu_options(accelerator)).unwrap()
    }

    pub(crate) fn scratch(&self) -> &Path {
        self.dir.path()
    }
}

impl Bench for QemuBench {
    fn open(&self) -> Box<dyn VmDriver> {
        Box::new(self.driver())
    }

    fn responsive(&self) -> Launch {
        let mut launch = test_guest(&guest_dir());
        // A screen needs the PC. Without KVM, only that machine gets the I/O thread that an old QEMU cannot bear.
        launch.screen = self.qemu.is_some();
        launch
    }

    fn unresponsive(&self) -> Launch {
        // Without an init program the kernel panics, and `panic=0` makes it stay in that state.
        from_kernel(2, Kernel::new(guest_dir().join("vmlinuz"), None, "panic=0"))
    }

    fn failing(&self) -> (Launch, &'static str) {
        let not_a_kernel = self.scratch().join("kernel");
        std::fs::write(&not_a_kernel, "no kernel at all").unwrap();
        (
            from_kernel(3, Kernel::new(not_a_kernel, None, "")),
            "kernel",
        )
    }

    fn root(&self) -> &Path {
        &self.root
    }
}

/// Bench with the fake driver.
pub(crate) struct FakeBench {
    root: tempfile::TempDir,
}

impl FakeBench {
    pub(crate) fn new() -> FakeBench {
        let bench = FakeBench {
            root: tempfile::tempdir().unwrap(),
        };
        let unresponsive = bench.unresponsive();
        let (failing, word) = bench.failing();
        let script = FakeScript {
            launch_failures: [(failing.name, format!("the script has no {word} for it"))].into(),
            // One entry by name and one by id, because a script accepts both.
            ignore_stop: [unresponsive.vm].into(),
        };
        FakeDriver::new(bench.root.path())
            .unwrap()
            .set_script(&script)
            .unwrap();
        bench
    }
}

impl Bench for FakeBench {
    fn open(&self) -> Box<dyn VmDriver> {
        Box::new(FakeDriver::new(self.root.path()).unwrap())
    }

    fn responsive(&self) -> Launch {
        from_disk(1, raw_image("/nowhere"))
    }

    fn unresponsive(&self) -> Launch {
        from_disk(2, raw_image("/nowhere"))
    }

    fn failing(&self) -> (Launch, &'static str) {
        (from_disk(3, raw_image("/nowhere")), "kernel")
    }

    fn root(&self) -> &Path {
        self.root.path()
    }
}

fn guard_command() -> Vec<OsString> {
    vec![
        std::env::current_exe().unwrap().into(),
        GUARD_ARGUMENT.into(),
    ]
}

/// Returns the settings of a driver with the QEMU under test.
pub(crate) fn qemu_options(accelerator: AcceleratorChoice) -> QemuOptions {
    let mut options = QemuOptions {
        accelerator,
        ..QemuOptions::default()
    };
    if let Some(qemu) = std::env::var_os(QEMU_VARIABLE) {
        options.qemu = qemu.into();
    }
    options
}

impl Drop for QemuBench {
    /// Removes all vms, so that a failed test leaves no guests running. Fails if QEMU has warned of a deprecation.
    fn drop(&mut self) {
        let driver = self.driver();
        let mut messages = String::new();
        for vm in driver.list().unwrap_or_default() {
            let file = self.root.join(&vm.vm).join("guard.stderr");
            messages += &std::fs::read_to_string(file).unwrap_or_default();
            if let Err(error) = driver.remove(&vm.vm) {
                println!("clean up {}: {error:?}", vm.vm);
            }
        }
        assert!(
            !messages.contains("deprecated") || std::thread::panicking(),
            "{messages}"
        );
    }
}

fn small_vm(number: u64) -> Launch {
    let id = format!("{:08x}-0000-4000-8000-{number:012x}", std::process::id());
    let mut launch = Launch::new(id, format!("test-{number}"), 1, 128);
    launch
        .network_cards
        .push(NetworkCard::new([0x52, 0x54, 0, 0, 0, 1]));
    launch
}

fn from_kernel(number: u64, kernel: Kernel) -> Launch {
    let mut launch = small_vm(number);
    launch.kernel = Some(kernel);
    launch
}

/// Returns the launch of a small vm that boots from this image.
pub(crate) fn from_disk(number: u64, base: BaseDisk) -> Launch {
    let mut launch = small_vm(number);
    launch.disks.push(Disk::new(Some(base), None));
    launch
}

/// Returns the launch of the test guest whose kernel and initramfs are in this folder.
pub(crate) fn test_guest(folder: &Path) -> Launch {
    from_kernel(
        1,
        Kernel::new(
            folder.join("vmlinuz"),
            Some(folder.join("initrd.gz")),
            blixard_lab::QUICK_BOOT,
        ),
    )
}

pub(crate) fn raw_image(path: impl Into<PathBuf>) -> BaseDisk {
    BaseDisk {
        path: path.into(),
        format: DiskFormat::Raw,
        lazy: None,
    }
}

/// Gives a launch an empty disk of 1 MiB, unless it has a disk.
pub(crate) fn with_empty_disk(mut launch: Launch) -> Launch {
    if launch.disks.is_empty() {
        launch.disks.push(Disk::new(None, Some(1 << 20)));
    }
    launch
}

/// Returns the folder with the kernel, initramfs and disk of the test guest.
pub(crate) fn guest_dir() -> PathBuf {
    let default = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/guest");
    let dir = std::env::var_os("BLIXARD_GUEST_DIR").map_or_else(default, PathBuf::from);
    for file in ["vmlinuz", "initrd.gz", "disk.qcow2"] {
        assert!(
            dir.join(file).is_file(),
            "{} is missing: run `cargo xtask guest` first",
            dir.join(file).display()
        );
    }
    dir.canonicalize().unwrap()
}

/// Waits until `look` returns a value, and panics with `what` after the time limit.
pub(crate) fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(
            Instant::now() < deadline,
            "{what}: not within {WAIT_TIMEOUT:?}"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Returns the observed vm, if the driver lists it.
pub(crate) fn seen(driver: &dyn VmDriver, vm: &str) -> Option<ObservedVm> {
    driver
        .list()
        .unwrap()
        .into_iter()
        .find(|seen| seen.vm == vm)
}

/// Returns the state of a vm, and panics if it is not listed.
pub(crate) fn state(driver: &dyn VmDriver, vm: &str) -> VmState {
    seen(driver, vm)
        .unwrap_or_else(|| panic!("vm {vm} is not listed"))
        .state
}

/// Waits for the end of a run with the driver's `wait_change`.
pub(crate) fn await_exit(driver: &dyn VmDriver, vm: &str) -> blixard_hypervisor::ExitReason {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match state(driver, vm) {
            VmState::Exited { reason, at_ms, .. } => {
                assert!(at_ms > 0);
                return reason;
            }
            state => assert!(Instant::now() < deadline, "still {state:?}"),
        }
        driver.wait_change(Duration::from_secs(5));
    }
}

/// Returns the whole log of a vm.
pub(crate) fn log_text(driver: &dyn VmDriver, vm: &str) -> String {
    let chunk = driver.read_log(vm, LogPosition(0), usize::MAX).unwrap();
    String::from_utf8_lossy(&chunk.bytes).into_owned()
}

/// Waits until a vm's log contains a text.
pub(crate) fn await_log(driver: &dyn VmDriver, vm: &str, text: &str) {
    eventually(&format!("`{text}` in the log"), || {
        log_text(driver, vm).contains(text).then_some(())
    });
}
