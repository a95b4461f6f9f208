#![allow(clippy::unwrap_used)]

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blixard_core::{BlobHash, Part};
use futures::future::BoxFuture;

use super::*;
use blixard_blobs::FetchError;
use blixard_blobs::testing::{
    TestNode, corrupting_proxy, disk, eventually, introduce, members, open_transport, random, whole,
};
use blixard_runtime::metrics::outcome;
use blixard_transport::{Protocol, SecretKey};

const MIB: usize = 1 << 20;
const DEADLINE: Duration = Duration::from_secs(60);

async fn until(transfers: &Transfers, what: &str, holds: impl Fn() -> bool) {
    let mut changed = transfers.changed();
    let wait = async {
        while !holds() {
            changed.changed().await.unwrap();
        }
    };
    tokio::time::timeout(DEADLINE, wait)
        .await
        .unwrap_or_else(|_| panic!("timed out: {what}"));
}

fn image(number: u8) -> (ImageId, Manifest) {
    let manifest = disk(Part {
        hash: BlobHash([number; 32]),
        bytes: 7,
    });
    (manifest.id(), manifest)
}

/// Transfers with this fetch function. No file remains on disk unless the test changes a setting.
fn with(fetch: Fetch) -> Transfers {
    let dir = tempfile::tempdir().unwrap();
    let settings_file = KeptFile::open(&dir.path().join("transfers.json"), &FILE_KIND).unwrap();
    Transfers::with(fetch, Arc::default(), settings_file, Limits::none(), 3)
}

/// Transfers of a node, with their file beside its blobs.
fn open(node: &TestNode) -> Transfers {
    Transfers::open(
        &node.dir.join("transfers.json"),
        3,
        node.images.clone(),
        Arc::default(),
    )
    .unwrap()
}

/// Number of failures of an image that waits for its next attempt.
fn failed_times(transfers: &Transfers, image: ImageId) -> Option<u32> {
    let status = transfers.status(image)?;
    matches!(status.state, TransferState::Failed { .. }).then_some(status.failures)
}

/// Transfers whose attempts follow a script, one entry for each attempt.
fn scripted(script: Vec<BoxFuture<'static, Result<(), Failure>>>) -> Transfers {
    let script = Mutex::new(VecDeque::from(script));
    let fetch = move |_| {
        script
            .lock()
            .pop_front()
            .expect("no more attempts were expected")
    };
    with(Arc::new(fetch))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_transfer_is_retried_even_after_a_panic() {
    let fails = async {
        Err(Failure {
            class: FailureClass::PeerGone,
            reason: "no".to_owned(),
        })
    }
    .boxed();
    let panics = async { panic!("on purpose") }.boxed();
    let transfers = scripted(vec![fails, panics, async { Ok(()) }.boxed()]);
    let (id, manifest) = image(1);
    transfers.want(
        id,
        manifest.clone(),
        vec![whole(EndpointId([1; 32]))],
        Priority::Copy,
    );
    until(&transfers, "it failed", || {
        failed_times(&transfers, id) == Some(1)
    })
    .await;
    transfers.want(
        id,
        manifest.clone(),
        vec![whole(EndpointId([1; 32]))],
        Priority::Vm,
    );
    until(&transfers, "it failed again", || {
        failed_times(&transfers, id) == Some(2)
    })
    .await;
    until(&transfers, "the transfer is complete", || {
        transfers.status(id).is_none()
    })
    .await;
    let metrics = &transfers.shared.metrics;
    let ended = |is_done| metrics.fetches.get_or_create(&outcome(is_done)).get();
    assert_eq!(
        (ended(true), ended(false), metrics.transfer_panics.get()),
        (1, 2, 1)
    );
    let labels = [("priority", "vm".into()), ("state", "failed".into())];
    assert_eq!(
        metrics.transfers.get_or_create(&labels).get(),
        0,
        "no failed transfer is left"
    );
    let failed = |class: &'static str| {
        metrics
            .transfer_failures
            .get_or_create(&[("class", class.into())])
            .get()
    };
    assert_eq!((failed("peer_gone"), failed("storage")), (1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_worker_is_restarted_after_a_panic() {
    // The worker itself calls this function, so the panic ends the worker, not a transfer.
    let calls = AtomicU64::new(0);
    let fetch = move |_| match calls.fetch_add(1, Ordering::Relaxed) {
        0 => panic!("on purpose"),
        _ => async { Ok(()) }.boxed(),
    };
    let transfers = with(Arc::new(fetch));
    let (id, manifest) = image(1);
    transfers.want(
        id,
        manifest,
        vec![whole(EndpointId([1; 32]))],
        Priority::Copy,
    );
    eventually("the transfer is done", || async {
        transfers.status(id).is_none()
    })
    .await;
    assert_eq!(transfers.shared.metrics.transfer_panics.get(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelling_and_shutting_down_end_running_transfers() {
    struct Ends(Arc<AtomicU64>);
    impl Drop for Ends {
        fn drop(&mut self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
    let ended = Arc::new(AtomicU64::new(0));
    let counts = ended.clone();
    let transfers = with(Arc::new(move |_| {
        let ends = Ends(counts.clone());
        async move {
            std::future::pending::<()>().await;
            drop(ends);
            Ok(())
        }
        .boxed()
    }));
    let ids = [1, 2].map(|number| {
        let (id, manifest) = image(number);
        transfers.want(id, manifest, vec![whole(EndpointId([1; 32]))], Priority::Vm);
        id
    });
    let runs = |id| {
        transfers
            .status(id)
            .is_some_and(|status| status.state == TransferState::Running)
    };
    until(&transfers, "both run", || ids.iter().all(|id| runs(*id))).await;
    transfers.forget(ids[0]).await.unwrap();
    assert_eq!(transfers.status(ids[0]), None);
    eventually("the cancelled one has ended", || async {
        ended.load(Ordering::Relaxed) == 1
    })
    .await;
    assert!(runs(ids[1]));
    transfers.shutdown().await;
    eventually("the other has ended", || async {
        ended.load(Ordering::Relaxed) == 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_transfer_is_not_paused_after_a_restart() {
    let node = TestNode::start().await;
    let transfers = open(&node);
    let [(cancelled, of_cancelled), (copy, of_copy)] = [image(1), image(2)];
    for (id, manifest) in [(cancelled, of_cancelled), (copy, of_copy.clone())] {
        transfers.request(id, None).await.unwrap();
        transfers.want(id, manifest, vec![], Priority::Operator);
        assert!(transfers.pause(id).await.unwrap());
    }
    transfers.want(copy, of_copy, vec![], Priority::Copy);
    assert_eq!(
        transfers.cancel_request(cancelled).await.unwrap(),
        Some(Cancelled::Gone)
    );
    assert_eq!(
        transfers.cancel_request(copy).await.unwrap(),
        Some(Cancelled::Wanted(Priority::Copy))
    );
    transfers.shutdown().await;
    drop(transfers);
    assert_eq!(
        open(&node).settings().paused,
        [copy].into(),
        "the cluster wants that one, and it was paused"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelling_a_saved_request_after_a_restart_ends_its_pause() {
    let node = TestNode::start().await;
    let transfers = open(&node);
    let [(asked, of_asked), (copy, of_copy)] = [image(1), image(2)];
    transfers.request(asked, None).await.unwrap();
    transfers.want(asked, of_asked.clone(), vec![], Priority::Operator);
    transfers.want(copy, of_copy, vec![], Priority::Copy);
    assert!(transfers.pause(asked).await.unwrap() && transfers.pause(copy).await.unwrap());
    transfers.shutdown().await;
    drop(transfers);

    let transfers = open(&node);
    assert_eq!(
        transfers.cancel_request(asked).await.unwrap(),
        Some(Cancelled::Gone)
    );
    assert_eq!(
        transfers.cancel_request(copy).await.unwrap(),
        None,
        "no operator requested it"
    );
    assert_eq!(transfers.settings().paused, [copy].into());
    transfers.want(asked, of_asked, vec![], Priority::Vm);
    assert_ne!(
        transfers.status(asked).unwrap().state,
        TransferState::Paused
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_is_fetched_once_a_source_is_reachable() {
    let [source, target] = members().await;
    let content = random(1, 3 * MIB);
    let manifest = source.import_disk(&content).await;
    let late = TestNode::start().await;
    let transfers = open(&target);
    transfers.want(
        manifest.id(),
        manifest.clone(),
        vec![whole(late.id())],
        Priority::Vm,
    );
    until(&transfers, "it failed", || {
        matches!(
            transfers.status(manifest.id()).map(|status| status.state),
            Some(TransferState::Failed { .. })
        )
    })
    .await;
    assert!(target.images.kept().contains(&manifest.id()));
    introduce(&[&source.transport, &target.transport, &late.transport]);
    transfers.want(
        manifest.id(),
        manifest.clone(),
        vec![whole(source.id()), whole(late.id())],
        Priority::Vm,
    );
    until(&transfers, "the image is complete", || {
        transfers.status(manifest.id()).is_none()
    })
    .await;
    assert!(target.images.is_complete(&manifest).await);
    assert!(target.content(&manifest).await == content);
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_have_the_class_that_explains_them_best() {
    let [target, honest, empty, strict] = members().await;
    let lying = open_transport(SecretKey::generate()).await;
    introduce(&[
        &target.transport,
        &honest.transport,
        &empty.transport,
        &strict.transport,
        &lying,
    ]);
    lying.serve(vec![(
        Protocol::Blobs,
        corrupting_proxy(lying.clone(), honest.id()),
    )]);
    strict.transport.access().set_members([honest.id()]);
    let unreachable = whole(SecretKey::generate().id());
    let lying = whole(lying.id());
    let strict = whole(strict.id());
    let lacking = whole(empty.id());
    let fetching = Holder {
        is_whole: false,
        ..lacking
    };
    let cases = [
        (vec![], FailureClass::NoSource),
        (vec![fetching], FailureClass::NoSource),
        (vec![unreachable], FailureClass::PeerGone),
        (vec![unreachable, fetching], FailureClass::PeerGone),
        (vec![lacking], FailureClass::Refused),
        (vec![strict], FailureClass::Refused),
        (vec![unreachable, strict], FailureClass::Refused),
        (vec![lying], FailureClass::HashWrong),
        (vec![strict, lying, unreachable], FailureClass::HashWrong),
    ];
    let transfers = Transfers::open(
        &target.dir.join("transfers.json"),
        16,
        target.images.clone(),
        Arc::default(),
    );
    let transfers = transfers.unwrap();
    let mut expected = Vec::new();
    for (seed, (sources, class)) in cases.into_iter().enumerate() {
        let manifest = honest.import_disk(&random(seed as u8 + 10, MIB)).await;
        transfers.want(manifest.id(), manifest.clone(), sources, Priority::Copy);
        expected.push((manifest.id(), class));
    }
    let huge = disk(Part {
        hash: BlobHash([7; 32]),
        bytes: 16 << 40,
    });
    transfers.want(
        huge.id(),
        huge.clone(),
        vec![whole(honest.id())],
        Priority::Copy,
    );
    expected.push((huge.id(), FailureClass::NoSpace));
    for (case, (id, class)) in expected.into_iter().enumerate() {
        let failure = || transfers.status(id).and_then(|status| status.failure);
        until(&transfers, "it failed", || failure().is_some()).await;
        let failure = failure().unwrap();
        assert_eq!(failure.class, class, "case {case}: {failure}");
        assert!(
            failure.is_retried()
                && failure
                    .to_string()
                    .starts_with(&class.word().replace('_', " ")),
            "{failure}"
        );
    }
    // A source that has the image is asked, even if all others fail.
    let manifest = honest.import_disk(&random(1, MIB)).await;
    transfers.want(
        manifest.id(),
        manifest.clone(),
        vec![strict, lying, unreachable, whole(honest.id())],
        Priority::Copy,
    );
    until(&transfers, "the image is complete", || {
        transfers.status(manifest.id()).is_none()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_copy_is_replaced() {
    let [source, target] = members().await;
    let content = random(2, MIB);
    let manifest = source.import_disk(&content).await;
    target.fetch(&manifest, &[&source]).await.unwrap();
    let path = target.images.path(manifest.parts()[0].hash).await.unwrap();
    std::fs::remove_file(&path).unwrap();
    // The file is not sealed, as after a power loss.
    std::fs::write(&path, vec![0; MIB]).unwrap();
    let transfers = open(&target);
    transfers.want(
        manifest.id(),
        manifest.clone(),
        vec![whole(source.id())],
        Priority::Copy,
    );
    until(&transfers, "the image is complete again", || {
        transfers.status(manifest.id()).is_none()
    })
    .await;
    assert!(target.content(&manifest).await == content);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preempted_transfer_keeps_its_content() {
    let [source, target] = members().await;
    let large = random(3, 12 * MIB);
    let small = random(4, MIB);
    let copy = source.import_disk(&large).await;
    let urgent = source.import_disk(&small).await;
    let limit = |bytes_per_s| Rates {
        up_bytes_per_s: bytes_per_s,
        ..Rates::default()
    };
    source
        .images
        .limits()
        .set(None, limit(Some(4 * MIB as u64)));
    let file = target.dir.join("transfers.json");
    let transfers = Transfers::open(&file, 1, target.images.clone(), Arc::default()).unwrap();
    transfers.want(
        copy.id(),
        copy.clone(),
        vec![whole(source.id())],
        Priority::Copy,
    );
    let done = |image| {
        transfers
            .status(image)
            .map(|status| status.progress.bytes_done)
    };
    eventually("half of the image to arrive", || async {
        done(copy.id()) >= Some(6 * MIB as u64)
    })
    .await;
    transfers.want(
        urgent.id(),
        urgent.clone(),
        vec![whole(source.id())],
        Priority::Vm,
    );
    until(&transfers, "the urgent image is complete", || {
        transfers.status(urgent.id()).is_none()
    })
    .await;
    assert!(
        !target.images.is_complete(&copy).await,
        "there is only one slot, which the urgent transfer needs"
    );
    source.images.limits().set(None, limit(None));
    until(&transfers, "the other image is complete", || {
        transfers.status(copy.id()).is_none()
    })
    .await;
    assert!(target.content(&copy).await == large && target.content(&urgent).await == small);
    let fetched = transfers
        .shared
        .metrics
        .fetched_bytes
        .get_or_create(&[("priority", "copy".into())])
        .get();
    assert!(
        fetched < 15 * MIB as u64,
        "{fetched} bytes were received for 12 MiB"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_manifest_is_not_retried_but_a_full_disk_is() {
    let wrong = FetchError::EmptyPart(BlobHash([1; 32]));
    let full = blixard_blobs::NoSpace {
        dir: "/".to_owned(),
        needed_bytes: 2,
        free_bytes: 1,
    };
    let [wrong, full] = [wrong, full.into()]
        .map(|error: FetchError| async move { Err(Failure::from(error)) }.boxed());
    let transfers = scripted(vec![wrong, full]);
    let [first, second] = [1, 2].map(|number| {
        let (id, manifest) = image(number);
        transfers.want(
            id,
            manifest,
            vec![whole(EndpointId([1; 32]))],
            Priority::Copy,
        );
        id
    });
    until(&transfers, "both failed", || {
        [first, second]
            .iter()
            .all(|id| failed_times(&transfers, *id) == Some(1))
    })
    .await;
    let is_retried = |id| match transfers.status(id).map(|status| status.state) {
        Some(TransferState::Failed { retry_at }) => retry_at.is_some(),
        other => panic!("the transfer has not failed: {other:?}"),
    };
    assert_eq!((is_retried(first), is_retried(second)), (false, true));
}
