//! Tests with real nodes and sources, and QEMU's own tools as clients.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::PermissionsExt;
use std::process::{Output, Stdio};

use blixard_core::Manifest;
use tokio::process::Command;
use tokio::sync::watch;

use blixard_runtime::tasks::spawn_tied;

use super::*;
use blixard_blobs::testing::{TestNode, in_time, members, random, whole};
use blixard_blobs::{Direction, Progress, Rates};

const MIB: usize = 1 << 20;
const VM: VmId = VmId([7; 16]);
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a program from QEMU's package as a client of a served disk.
async fn client(program: &str, folder: &Path, arguments: &[&str]) -> Output {
    let target = format!("nbd+unix:///?socket={}", folder.join(LAZY_SOCKET).display());
    let arguments = arguments
        .iter()
        .map(|argument| argument.replace("DISK", &target));
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = in_time(command.output()).await;
    output
        .unwrap_or_else(|error| panic!("{program}: {error}: install QEMU with `cargo xtask setup`"))
}

/// Reads a disk to its end with `qemu-img`.
async fn copy_disk(folder: &Path) -> Vec<u8> {
    let copy = tempfile::NamedTempFile::new().unwrap();
    let to = copy.path().to_str().unwrap();
    let output = client(
        "qemu-img",
        folder,
        &["convert", "-f", "raw", "-O", "raw", "DISK", to],
    )
    .await;
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    std::fs::read(copy.path()).unwrap()
}

/// Reads some bytes with `qemu-io`, which checks that all of them are `pattern`, if given.
async fn reads(
    folder: &Path,
    offset: usize,
    bytes: usize,
    pattern: Option<u8>,
) -> Result<(), String> {
    let pattern = pattern.map_or_else(String::new, |byte| format!("-P {byte} "));
    let read = format!("read {pattern}{offset} {bytes}");
    let output = client("qemu-io", folder, &["-r", "-f", "raw", "-c", &read, "DISK"]).await;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let is_good =
        output.status.success() && text.contains("ops") && !text.contains("verification failed");
    if is_good { Ok(()) } else { Err(text) }
}

fn disks(node: &TestNode, read_timeout: Duration) -> LazyDisks {
    LazyDisks::open(
        &node.dir.join("lazy"),
        node.images.clone(),
        read_timeout,
        Arc::default(),
    )
    .unwrap()
}

fn fetch(
    node: &TestNode,
    manifest: &Manifest,
    holders: watch::Receiver<Vec<blixard_blobs::Holder>>,
) -> Fetching {
    let images = node.images.clone();
    let manifest = manifest.clone();
    let progress = watch::Sender::<Progress>::default();
    let seen = progress.subscribe();
    let task = spawn_tied(async move {
        images.keep(manifest.id(), &manifest).await.unwrap();
        // Retry when no source is found, as the transfer queue does.
        while images
            .fetch(&manifest, holders.clone(), &progress)
            .await
            .is_err()
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    Fetching { seen, _task: task }
}

struct Fetching {
    seen: watch::Receiver<Progress>,
    _task: TaskGuard,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_can_be_read_completely_while_its_image_is_fetched() {
    let [source, target] = members().await;
    // The content ends within a sector, but a disk has only whole ones.
    let content = random(51, 12 * MIB + 700);
    let manifest = source.import_disk(&content).await;
    source.images.limits().set(
        None,
        Rates {
            up_bytes_per_s: Some(8 << 20),
            ..Rates::default()
        },
    );
    let disks = disks(&target, READ_TIMEOUT);
    let folder = disks.serve(VM, manifest.parts()[0]).unwrap();
    let (_known, holders) = watch::channel(vec![whole(source.id())]);
    let _fetching = fetch(&target, &manifest, holders);
    let copied = copy_disk(&folder).await;
    assert_eq!(copied.len(), (12 * MIB + 700).next_multiple_of(512));
    assert!(
        copied[..content.len()] == content,
        "the content differs from the image"
    );
    assert!(copied[content.len()..].iter().all(|byte| *byte == 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_that_are_read_are_fetched_first() {
    let [source, target] = members().await;
    let mut content = random(52, 64 * MIB);
    let at = 50 * MIB;
    content[at..at + 4096].fill(9);
    let manifest = source.import_disk(&content).await;
    // It takes minutes until all of it has arrived.
    target.images.limits().set(
        None,
        Rates {
            down_bytes_per_s: Some(256 << 10),
            ..Rates::default()
        },
    );
    let disks = disks(&target, READ_TIMEOUT);
    let folder = disks.serve(VM, manifest.parts()[0]).unwrap();
    let (_known, holders) = watch::channel(vec![whole(source.id())]);
    let fetching = fetch(&target, &manifest, holders);
    reads(&folder, at, 4096, Some(9)).await.unwrap();
    let received: u64 = target
        .images
        .limits()
        .moved_bytes(Direction::Down)
        .read()
        .values()
        .sum();
    assert!(
        received < 16 << 20,
        "{received} bytes were received until one page was read"
    );
    assert!(fetching.seen.borrow().bytes_done < 16 << 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_slow_link_almost_only_the_read_ranges_are_fetched() {
    let [source, target] = members().await;
    let content = random(55, 48 * MIB);
    let manifest = source.import_disk(&content).await;
    // One request takes a second, which is longer than a guest pauses between two reads.
    target.images.limits().set(
        None,
        Rates {
            down_bytes_per_s: Some(1 << 20),
            ..Rates::default()
        },
    );
    let (_known, holders) = watch::channel(vec![whole(source.id())]);
    let disk = target.images.open_partial(manifest.parts()[0]);
    let fetching = fetch(&target, &manifest, holders);
    let step = 64 << 10;
    let mut begun = None;
    for at in (20 * MIB..25 * MIB).step_by(step) {
        let read = in_time(disk.read(at as u64..(at + step) as u64, READ_TIMEOUT))
            .await
            .unwrap();
        assert!(read == content[at..at + step], "other bytes at {at}");
        // Content that was requested before the first read is still arriving, so count from here.
        begun.get_or_insert_with(|| fetching.seen.borrow().bytes_done);
    }
    let received = fetching.seen.borrow().bytes_done - begun.unwrap();
    assert!(
        received < 8 * MIB as u64,
        "{received} bytes were received while 5 MiB were read"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_waits_for_another_source_and_fails_when_none_is_found_in_time() {
    let [gone, other, target] = members().await;
    let mut content = random(53, 8 * MIB);
    content[4 * MIB..4 * MIB + 4096].fill(3);
    let manifest = gone.import_disk(&content).await;
    other.import_disk(&content).await;
    gone.transport.close().await;
    let hurried = disks(&target, Duration::from_millis(500));
    let folder = hurried.serve(VM, manifest.parts()[0]).unwrap();
    let (known, holders) = watch::channel(vec![whole(gone.id())]);
    let _fetching = fetch(&target, &manifest, holders);
    let error = reads(&folder, 4 * MIB, 4096, None).await.unwrap_err();
    assert!(error.contains("Input/output error"), "{error}");
    hurried.keep_only(|_| false);
    assert!(!folder.exists());

    let patient = disks(&target, READ_TIMEOUT);
    let folder = patient.serve(VM, manifest.parts()[0]).unwrap();
    let (read, ()) = tokio::join!(reads(&folder, 4 * MIB, 4096, Some(3)), async {
        // The read may have begun or not: until this point, no source can serve it.
        known.send_replace(vec![whole(gone.id()), whole(other.id())]);
    });
    read.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_is_served_again_by_the_next_process() {
    let [source, target] = members().await;
    let mut content = random(54, 4 * MIB);
    content[..4096].fill(5);
    let manifest = source.import_disk(&content).await;
    target.fetch(&manifest, &[&source]).await.unwrap();
    let folder = {
        let disks = disks(&target, READ_TIMEOUT);
        let folder = disks.serve(VM, manifest.parts()[0]).unwrap();
        assert_eq!(
            disks.serve(VM, manifest.parts()[0]).unwrap(),
            folder,
            "the folder changed"
        );
        reads(&folder, 0, 4096, Some(5)).await.unwrap();
        folder
    };
    let disks = disks(&target, READ_TIMEOUT);
    reads(&folder, 0, 4096, Some(5)).await.unwrap();
    let refused = client(
        "qemu-io",
        &folder,
        &["-f", "raw", "-c", "write 0 4096", "DISK"],
    )
    .await;
    assert!(
        !refused.status.success(),
        "a read-only disk was opened for writing"
    );
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(
        (mode(folder.parent().unwrap()), mode(&folder)),
        (0o700, 0o711)
    );
    disks.keep_only(|vm| vm == VM);
    assert!(folder.exists());
    disks.keep_only(|_| false);
    assert!(!folder.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_boot_record_is_kept_after_its_vm_until_it_is_no_longer_wanted() {
    let [source, target] = members().await;
    let manifest = source.import_disk(&random(57, 4 * MIB)).await;
    target.fetch(&manifest, &[&source]).await.unwrap();
    let part = manifest.parts()[0];
    let disks = disks(&target, READ_TIMEOUT);
    let folder = disks.serve(VM, part).unwrap();
    reads(&folder, 3 * MIB, 4096, None).await.unwrap();
    disks.keep_only(|_| false);
    let boot_records = disks.boot_records();
    let covers = |range: &blixard_core::ByteRange, at: usize| {
        range.start <= at as u64 && (at as u64) < range.end
    };
    let has = |at: usize| {
        boot_records[&part.hash]
            .ranges
            .iter()
            .any(|range| covers(range, at))
    };
    assert!(has(3 * MIB) && has(3 * MIB + 4095), "{boot_records:?}");
    assert!(!has(2 * MIB), "this range was not read: {boot_records:?}");
    assert!(!boot_records[&part.hash].is_whole, "the boot was cut short");
    disks.retain_boot_records(|blob| blob == part.hash);
    assert_eq!(disks.boot_records(), boot_records);
    disks.retain_boot_records(|_| false);
    assert_eq!(disks.boot_records(), BTreeMap::new());
}
