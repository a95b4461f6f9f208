//! Processes that are killed during a fetch, or at any moment of other operations of a store.

use std::collections::BTreeSet;
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::sync::atomic::Ordering;

use blixard_core::ImageId;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::*;
use blixard_transport::{PeerAddress, load_or_create_key};

const MIB: usize = 1 << 20;
/// Environment variable with the task of a process that one of these tests started, as JSON.
const TASK: &str = "BLIXARD_TEST_TASK";

/// Task of this process, if a test started it.
fn task<T: DeserializeOwned>() -> Option<T> {
    std::env::var(TASK)
        .ok()
        .map(|task| serde_json::from_str(&task).unwrap())
}

/// Runs a test of this file in a process of its own, which reads its task and kills itself. The code under test has to
/// run in a process that can be killed.
async fn live_and_die(test: &str, task: &impl Serialize) {
    let child = tokio::process::Command::new(std::env::current_exe().unwrap())
        .args([&format!("tests::crash::{test}"), "--exact", "--nocapture"])
        .env(TASK, serde_json::to_string(task).unwrap())
        .kill_on_drop(true)
        .output();
    let child = in_time(child).await.unwrap();
    assert_eq!(
        child.status.signal(),
        Some(9),
        "{test}: {}",
        String::from_utf8_lossy(&child.stderr)
    );
}

/// Task of a receiver: its folder, the source, the image, and the number of bytes to receive before it dies.
type Life = (PathBuf, PeerAddress, Manifest, u64);

/// Fetches until the given number of bytes has arrived, writes the exact number to a file, and kills this process.
async fn receive_and_die((dir, source, manifest, bytes): Life) {
    let node = TestNode::start_in(
        &dir.join("images"),
        load_or_create_key(&dir.join("key")).unwrap(),
    )
    .await;
    node.transport.learn(&source);
    let progress = watch::Sender::<Progress>::default();
    let mut seen = progress.subscribe();
    let sources = [source.endpoint];
    tokio::select! {
        ended = node.fetch_from(&manifest, &sources, &progress) => panic!("it ended too soon: {ended:?}"),
        seen = seen.wait_for(|progress| progress.bytes_received >= bytes) => {
            std::fs::write(dir.join("received"), seen.unwrap().bytes_received.to_string()).unwrap();
            kill(Pid::this(), Signal::SIGKILL).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn content_verified_before_a_kill_is_not_fetched_again() {
    if let Some(life) = task() {
        return receive_and_die(life).await;
    }
    let source = TestNode::start().await;
    let content = random(1, 96 * MIB);
    let manifest = source.import_disk(&content).await;
    let temp = tempfile::tempdir().unwrap();
    let key = load_or_create_key(&temp.path().join("key")).unwrap();
    source
        .transport
        .access()
        .set_members([source.id(), key.id()]);
    let life: Life = (
        temp.path().into(),
        source.transport.address(),
        manifest.clone(),
        manifest.bytes() / 2,
    );
    live_and_die("content_verified_before_a_kill_is_not_fetched_again", &life).await;

    let node = TestNode::start_in(&temp.path().join("images"), key).await;
    node.transport.learn(&source.transport.address());
    assert_eq!(
        node.images.kept(),
        [manifest.id()].into(),
        "the kept image was not recorded"
    );
    let here = node.images.local_bytes(&manifest);
    assert!(
        here >= manifest.bytes() / 3,
        "half was verified, and {here} bytes are known"
    );
    assert!(here < manifest.bytes());
    let progress = node.fetch(&manifest, &[&source]).await.unwrap();
    assert_eq!(progress.bytes_received, manifest.bytes() - here);
    assert!(node.content(&manifest).await == content);
    node.stop().await;
}

/// Number of times that the receiver of one image is killed.
const DEATHS: u64 = 50;
/// Verified bytes that one kill may lose.
const LOST_MAX: u64 = 256 << 10;
/// Bytes that may be on their way when the receiver dies: as many as it allows a stream and a connection to send ahead.
const UNDER_WAY_MAX: u64 = 4 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn fifty_kills_cause_few_duplicate_bytes() {
    if let Some(life) = task() {
        return receive_and_die(life).await;
    }
    let content = random(31, 96 * MIB);
    let (source, manifest, sent) = swarm::slow_source(&content, 64 << 20).await;
    let temp = tempfile::tempdir().unwrap();
    let key = load_or_create_key(&temp.path().join("key")).unwrap();
    source.access().set_members([source.id(), key.id()]);
    let mut dice = blake3::Hasher::new().update(b"lives").finalize_xof();
    let mut received = 0;
    for _ in 0..DEATHS {
        let mut drawn = [0; 4];
        dice.fill(&mut drawn);
        // All runs together receive less than the complete image.
        let bytes = u64::from(u32::from_le_bytes(drawn)) % (2 * manifest.bytes() / (DEATHS + 30));
        let life: Life = (
            temp.path().into(),
            source.address(),
            manifest.clone(),
            bytes,
        );
        live_and_die("fifty_kills_cause_few_duplicate_bytes", &life).await;
        let text = std::fs::read_to_string(temp.path().join("received")).unwrap();
        received += text.parse::<u64>().unwrap();
    }
    let node = TestNode::start_in(&temp.path().join("images"), key).await;
    node.transport.learn(&source.address());
    let here = node.images.local_bytes(&manifest);
    let progress = node.bring(&manifest, &[whole(source.id())]).await;
    assert_eq!(progress.bytes_received, manifest.bytes() - here);
    assert!(node.content(&manifest).await == content);
    let verified_twice = (received + progress.bytes_received).saturating_sub(manifest.bytes());
    // As counted by the source.
    let sent_twice = sent.load(Ordering::Relaxed) - manifest.bytes();
    assert!(
        verified_twice <= DEATHS * LOST_MAX,
        "{verified_twice} verified bytes were received twice"
    );
    assert!(
        sent_twice <= DEATHS * UNDER_WAY_MAX,
        "{sent_twice} bytes were sent twice"
    );
    node.stop().await;
}

/// Number of processes that are killed, one after the other, on one store.
const KILLS: u8 = 10;

/// Task of a worker: its folder, a source with some images, and the seed for everything else.
type Work = (PathBuf, PeerAddress, Vec<Manifest>, u8);

/// Performs random operations of a store forever, and records them in a journal. A thread kills the process at a random
/// moment.
async fn work_and_die((dir, source, manifests, seed): Work) {
    let mut dice = blake3::Hasher::new().update(&[seed]).finalize_xof();
    let mut draw = move |below: u16| {
        let mut bytes = [0; 2];
        dice.fill(&mut bytes);
        u16::from_le_bytes(bytes) % below
    };
    let node = TestNode::start_in(
        &dir.join("images"),
        load_or_create_key(&dir.join("key")).unwrap(),
    )
    .await;
    node.transport.learn(&source);
    let lives = Duration::from_millis(draw(400).into());
    let (done, is_done) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        // Every second process has completed an operation before it dies, however busy the host is.
        if seed % 2 == 1 {
            is_done.recv().unwrap();
        }
        std::thread::sleep(lives);
        kill(Pid::this(), Signal::SIGKILL).unwrap();
    });
    let mut journal = std::fs::File::options()
        .append(true)
        .create(true)
        .open(dir.join("journal"))
        .unwrap();
    let mut write = |word: &str, image: ImageId| {
        writeln!(journal, "{word} {image}").unwrap();
        // Only the first message has a receiver.
        let _ = done.send(());
    };
    for number in 0..usize::MAX {
        let kept: Vec<ImageId> = node.images.kept().into_iter().collect();
        // The first operation adds something, so that there is something to lose.
        match if number == 0 { 0 } else { draw(4) } {
            0 => {
                let content = random(
                    draw(250) as u8,
                    MIB + usize::from(draw(4)) * 700_000 + number,
                );
                write("has", node.import_indexed(&content).await.id());
            }
            1 => {
                let manifest = &manifests[usize::from(draw(3))];
                node.bring(manifest, &[whole(source.endpoint)]).await;
                write("has", manifest.id());
            }
            2 if !kept.is_empty() => {
                let image = kept[usize::from(draw(u16::try_from(kept.len()).unwrap()))];
                write("drops", image);
                node.images.drop_image(image).await.unwrap();
            }
            _ => node.images.collect().await,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kill_at_any_moment_loses_no_image_and_leaks_no_file() {
    if let Some(work) = task() {
        return work_and_die(work).await;
    }
    let source = TestNode::start().await;
    let mut manifests = Vec::new();
    for seed in 251..254 {
        manifests.push(source.import_indexed(&random(seed, 5 * MIB)).await);
    }
    let temp = tempfile::tempdir().unwrap();
    let key = load_or_create_key(&temp.path().join("key")).unwrap();
    source
        .transport
        .access()
        .set_members([source.id(), key.id()]);
    let mut held = 0;
    for seed in 0..KILLS {
        let work: Work = (
            temp.path().into(),
            source.transport.address(),
            manifests.clone(),
            seed,
        );
        live_and_die(
            "a_kill_at_any_moment_loses_no_image_and_leaks_no_file",
            &work,
        )
        .await;

        // The kernel writes the journal even if the process dies. Its last entry may be of an operation that was not
        // completed.
        let journal = std::fs::read_to_string(temp.path().join("journal")).unwrap_or_default();
        let mut must_be = BTreeSet::new();
        for (word, image) in journal.lines().filter_map(|line| line.split_once(' ')) {
            let image: ImageId = image.parse().unwrap();
            match word {
                "has" => must_be.insert(image),
                _ => must_be.remove(&image),
            };
        }
        let node = TestNode::start_in(&temp.path().join("images"), key.clone()).await;
        let kept = node.images.kept();
        assert!(
            must_be.is_subset(&kept),
            "seed {seed}: of {must_be:?} only {kept:?} are kept"
        );
        node.images.collect().await;
        let data = node.dir.join("data");
        let mut whole = BTreeSet::new();
        for file in std::fs::read_dir(&data).unwrap().flatten() {
            let path = file.path();
            let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
            let is_data = path.extension().is_some_and(|kind| kind == "data");
            if is_data
                && blake3::hash(&std::fs::read(&path).unwrap())
                    .to_hex()
                    .as_str()
                    == name
            {
                whole.insert(name);
            }
        }
        let mut blobs = BTreeSet::new();
        for (image, parts) in node.images.inner.store.parts() {
            for part in parts {
                if must_be.contains(&image) {
                    assert!(
                        whole.contains(&part.to_string()),
                        "seed {seed}: {image:?} is damaged"
                    );
                    held += 1;
                }
                blobs.insert(part.to_string());
            }
        }
        let files = std::fs::read_dir(&data)
            .unwrap()
            .flatten()
            .map(|file| file.path());
        let known = |path: &PathBuf| {
            path.file_stem()
                .is_some_and(|name| blobs.contains(name.to_str().unwrap()))
        };
        let leaked: Vec<PathBuf> = files.filter(|path| !known(path)).collect();
        assert!(leaked.is_empty(), "seed {seed}: nothing keeps {leaked:?}");
        assert_eq!(
            std::fs::read_dir(node.dir.join("temp")).unwrap().count(),
            0,
            "seed {seed}"
        );
        node.stop().await;
    }
    assert!(held > 0, "no image was kept");
}
