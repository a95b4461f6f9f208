//! Tests of vms that read their base from a server until its file is complete: with every driver, and under QEMU with
//! real guests and `qemu-nbd` as the server.

use std::fs::{Permissions, create_dir, remove_file, set_permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use blixard_hypervisor::control::RunControl;
use blixard_hypervisor::{
    BaseDisk, Disk, DiskFormat, FakeDriver, LAZY_SOCKET, Launch, LazyBase, SettleError, VmDriver,
    VmState,
};

use crate::Case;
use crate::bench::{
    Bench, FakeBench, QEMU_VARIABLE, QemuBench, READY, await_log, eventually, log_text, state,
};

/// Size of the base: large enough for many read requests, small enough for a guest without KVM.
const BASE_BYTES: usize = 8 << 20;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        (
            "fake::a_lazy_vm_is_settled_while_it_runs".into(),
            Box::new(|| settled(&FakeBench::new(), &fake_server)),
        ),
        (
            "fake::lazy_boots_are_refused_on_request".into(),
            Box::new(lazy_boots_are_refused_on_request),
        ),
        with_qemu("a_lazy_vm_is_settled_while_it_runs", |bench| {
            settled(bench, &nbd_server)
        }),
        with_qemu(
            "a_guest_sees_its_whole_base_before_and_after",
            a_guest_sees_its_whole_base,
        ),
        with_qemu(
            "a_lazy_qcow2_boots_and_is_settled",
            a_lazy_qcow2_boots_and_is_settled,
        ),
    ]
}

/// Returns a case with real guests. Only a QEMU that was selected for the tests may be unable to boot them lazily.
fn with_qemu(name: &str, check: fn(&QemuBench)) -> Case {
    let case = move || {
        let bench = QemuBench::new();
        let lazy_boot = bench.driver().capabilities().lazy_boot;
        match lazy_boot {
            Ok(()) => check(&bench),
            Err(why) => {
                assert!(std::env::var_os(QEMU_VARIABLE).is_some(), "{why}");
                println!("no guest is booted, because this QEMU cannot boot lazily: {why}");
            }
        }
    };
    (format!("qemu::{name}"), Box::new(case))
}

fn lazy_boots_are_refused_on_request() {
    let bench = FakeBench::new();
    let lazy_boot = || bench.open().capabilities().lazy_boot;
    assert_eq!(lazy_boot(), Ok(()));
    let driver = FakeDriver::new(bench.root()).unwrap();
    driver.refuse_lazy(Some("too old")).unwrap();
    // A node has a driver of its own on the same folder.
    assert_eq!(lazy_boot(), Err("too old".to_owned()));
    driver.refuse_lazy(None).unwrap();
    assert_eq!(lazy_boot(), Ok(()));
}

/// Server of a base, which ends when it is dropped.
trait Server {}
impl Server for UnixListener {}

pub(crate) struct Nbd(Child);
impl Server for Nbd {}

impl Drop for Nbd {
    fn drop(&mut self) {
        // The signal fails if the process has already ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

type Start<'a> = &'a dyn Fn(&Path, &Path) -> Box<dyn Server>;

fn open_to_all(socket: &Path) {
    set_permissions(socket, Permissions::from_mode(0o666)).unwrap();
}

/// Server that only accepts connections, because a fake guest reads nothing.
fn fake_server(folder: &Path, _: &Path) -> Box<dyn Server> {
    Box::new(UnixListener::bind(folder.join(LAZY_SOCKET)).unwrap())
}

fn nbd_server(folder: &Path, content: &Path) -> Box<dyn Server> {
    Box::new(serve_file(&folder.join(LAZY_SOCKET), content))
}

/// Starts `qemu-nbd`.
pub(crate) fn serve_file(socket: &Path, content: &Path) -> Nbd {
    // A killed server leaves its socket behind.
    let _ = remove_file(socket);
    let mut command = Command::new("qemu-nbd");
    command
        .args(["--read-only", "--persistent", "--format=raw", "--shared=4"])
        .arg("--socket")
        .arg(socket)
        .arg(content);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let server = command
        .spawn()
        .expect("qemu-nbd is installed with qemu-img: run `cargo xtask setup`");
    eventually("the socket of qemu-nbd", || socket.exists().then_some(()));
    open_to_all(socket);
    Nbd(server)
}

/// Test folder with a directory for the server, the content that it serves, and the path where the content later
/// appears as a file.
struct LazyImage {
    dir: tempfile::TempDir,
    content: Vec<u8>,
}

impl LazyImage {
    fn new(content: Vec<u8>) -> LazyImage {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("served"), &content).unwrap();
        create_dir(dir.path().join("server")).unwrap();
        set_permissions(dir.path().join("server"), Permissions::from_mode(0o711)).unwrap();
        LazyImage { dir, content }
    }

    fn server(&self) -> PathBuf {
        self.dir.path().join("server")
    }

    fn served_file(&self) -> PathBuf {
        self.dir.path().join("served")
    }

    fn base(&self, virtual_bytes: u64, format: DiskFormat) -> BaseDisk {
        let lazy = LazyBase {
            server: self.server(),
            virtual_bytes,
            patience_s: 60,
        };
        BaseDisk {
            path: self.dir.path().join("complete"),
            format,
            lazy: Some(lazy),
        }
    }

    /// Writes the content to the file of the base, as if its transfer had ended.
    fn complete_file(&self) {
        std::fs::write(self.dir.path().join("complete"), &self.content).unwrap();
    }
}

/// Returns pseudo-random bytes, in which a read at a wrong offset is visible.
fn random_bytes() -> Vec<u8> {
    let mut state = 1_u64;
    let next = || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (state >> 56) as u8
    };
    std::iter::repeat_with(next).take(BASE_BYTES).collect()
}

fn with_base(mut launch: Launch, base: BaseDisk) -> Launch {
    launch.disks = vec![Disk::new(Some(base), None)];
    launch
}

fn is_lazy(driver: &dyn VmDriver, vm: &str) -> bool {
    match state(driver, vm) {
        VmState::Running(running) => running.lazy,
        state => panic!("it does not run: {state:?}"),
    }
}

fn settled(bench: &dyn Bench, serve: Start<'_>) {
    let lazy_image = LazyImage::new(random_bytes());
    let server = serve(&lazy_image.server(), &lazy_image.served_file());
    let mut launch = with_base(
        bench.responsive(),
        lazy_image.base(BASE_BYTES as u64, DiskFormat::Raw),
    );
    let vm = &launch.vm.clone();
    let driver = bench.open();
    assert!(matches!(
        driver.settle(vm),
        Err(SettleError::Unknown { .. })
    ));
    driver.start(&launch).unwrap();
    assert!(is_lazy(&*driver, vm));
    // A new driver, as after a restart of the node.
    let driver = bench.open();
    assert!(is_lazy(&*driver, vm));
    driver.settle(vm).expect_err("the file does not exist yet");
    assert!(
        is_lazy(&*driver, vm),
        "the guest still reads from the server"
    );
    lazy_image.complete_file();
    driver.settle(vm).unwrap();
    assert!(!is_lazy(&*driver, vm));
    drop(server);
    driver.settle(vm).unwrap();
    await_log(&*driver, vm, READY);
    driver.kill(vm).unwrap();
    driver.settle(vm).unwrap();
    // The next run uses the file and needs no server.
    launch.run = 2;
    let complete = BaseDisk {
        lazy: None,
        ..lazy_image.base(BASE_BYTES as u64, DiskFormat::Raw)
    };
    let launch = with_base(launch, complete);
    driver.start(&launch).unwrap();
    assert!(!is_lazy(&*driver, vm));
}

/// Types a command between two markers. The quotes make the echoed input differ from the printed markers.
fn type_command(driver: &dyn VmDriver, vm: &str, command: &str, number: u32) {
    let line = format!("echo '<'{number}; {command}; echo {number}'>'\n");
    driver
        .console(vm)
        .unwrap()
        .write_all(line.as_bytes())
        .unwrap();
}

/// Waits for the output of the command with this number.
fn command_output(driver: &dyn VmDriver, vm: &str, number: u32) -> String {
    let begin = format!("<{number}\r\n");
    let end = format!("{number}>");
    eventually("the guest's answer", || {
        let text = log_text(driver, vm);
        let from = text.find(&begin)? + begin.len();
        let length = text[from..].find(&end)?;
        Some(text[from..from + length].trim().to_owned())
    })
}

/// The guest's checksum of its disk, read without its cache, equals the checksum that the host computes.
fn a_guest_sees_its_whole_base(bench: &QemuBench) {
    let lazy_image = LazyImage::new(random_bytes());
    let output = Command::new("md5sum")
        .arg(lazy_image.served_file())
        .output()
        .expect("md5sum is part of every distribution");
    let expected = String::from_utf8(output.stdout)
        .unwrap()
        .split(' ')
        .next()
        .unwrap()
        .to_owned();
    let server = nbd_server(&lazy_image.server(), &lazy_image.served_file());
    let launch = with_base(
        bench.responsive(),
        lazy_image.base(BASE_BYTES as u64, DiskFormat::Raw),
    );
    let driver = bench.driver();
    let vm = &launch.vm.clone();
    driver.start(&launch).unwrap();
    await_log(&driver, vm, READY);
    const READ: &str = "echo 3 > /proc/sys/vm/drop_caches; md5sum < /dev/vda | cut -c1-32";
    // The server stops while the guest reads. The read waits, and continues when the server is back.
    drop(server);
    type_command(&driver, vm, READ, 1);
    eventually("the read to begin", || {
        log_text(&driver, vm).contains("<1\r\n").then_some(())
    });
    assert!(
        !log_text(&driver, vm).contains("1>\r\n"),
        "the guest read without a server"
    );
    let server = nbd_server(&lazy_image.server(), &lazy_image.served_file());
    assert_eq!(command_output(&driver, vm, 1), expected);
    lazy_image.complete_file();
    driver.settle(vm).unwrap();
    drop(server);
    type_command(&driver, vm, READ, 2);
    assert_eq!(
        command_output(&driver, vm, 2),
        expected,
        "read from the file"
    );
}

fn a_lazy_qcow2_boots_and_is_settled(bench: &QemuBench) {
    let image = std::fs::read(crate::bench::guest_dir().join("disk.qcow2")).unwrap();
    let virtual_bytes = u64::from_be_bytes(image[24..32].try_into().unwrap());
    let lazy_image = LazyImage::new(image);
    let server = nbd_server(&lazy_image.server(), &lazy_image.served_file());
    let launch = crate::bench::from_disk(7, lazy_image.base(virtual_bytes, DiskFormat::Qcow2));
    let driver = bench.driver();
    let vm = &launch.vm.clone();
    driver.start(&launch).unwrap();
    // The switch happens while the guest still reads its kernel.
    lazy_image.complete_file();
    driver.settle(vm).unwrap();
    drop(server);
    await_log(&driver, vm, READY);
    assert!(!is_lazy(&driver, vm));
}
