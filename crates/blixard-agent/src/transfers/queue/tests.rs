//! Examples of the queue's decisions.

use blixard_core::{BlobHash, EndpointId, Part};

use super::*;
use crate::transfers::FailureClass;
use blixard_blobs::testing::{disk, whole};

/// Number of transfers at once, unless a test says otherwise.
const RUNNING_MAX: usize = 3;

fn queue() -> Queue {
    Queue::new(RUNNING_MAX, BTreeSet::new())
}

fn image(number: u8) -> (ImageId, Manifest) {
    let manifest = disk(Part {
        hash: BlobHash([number; 32]),
        bytes: 7,
    });
    (manifest.id(), manifest)
}

fn source(number: u8) -> Holder {
    whole(EndpointId([number; 32]))
}

/// Requests the image of that number from source 1.
fn want(queue: &mut Queue, number: u8, priority: Priority) -> ImageId {
    let (id, manifest) = image(number);
    queue.want(id, manifest, vec![source(1)], priority);
    id
}

fn start(queue: &mut Queue, now: Instant) -> Option<ImageId> {
    queue.start(now).map(|(_, request)| request.image)
}

fn gone() -> Failure {
    Failure {
        class: FailureClass::PeerGone,
        reason: "gone".to_owned(),
    }
}

fn state(queue: &Queue, image: ImageId) -> TransferState {
    queue.status(image).expect("it is known").state
}

#[test]
fn urgent_transfers_start_first_then_older_ones() {
    let mut queue = queue();
    let now = Instant::now();
    let copies = [1, 2, 3].map(|number| want(&mut queue, number, Priority::Copy));
    let asked = want(&mut queue, 4, Priority::Operator);
    let urgent = want(&mut queue, 5, Priority::Vm);
    let listed: Vec<ImageId> = queue.list().into_iter().map(|(image, _)| image).collect();
    assert_eq!(listed, [urgent, asked, copies[0], copies[1], copies[2]]);
    for expected in [urgent, asked, copies[0]] {
        assert_eq!(start(&mut queue, now), Some(expected));
    }
    assert_eq!(
        start(&mut queue, now),
        None,
        "no more than {RUNNING_MAX} at once"
    );
    assert_eq!(queue.counts()[&(Priority::Copy, "queued")], 2);
    assert_eq!(queue.counts()[&(Priority::Vm, "running")], 1);
}

#[test]
fn an_urgent_transfer_preempts_the_least_urgent_which_resumes_first() {
    let mut queue = Queue::new(2, BTreeSet::new());
    let now = Instant::now();
    let [old, young, third] = [1, 2, 3].map(|number| want(&mut queue, number, Priority::Copy));
    let asked = want(&mut queue, 4, Priority::Operator);
    assert_eq!(
        (start(&mut queue, now), start(&mut queue, now)),
        (Some(asked), Some(old))
    );
    let first = want(&mut queue, 5, Priority::Vm);
    assert_eq!(start(&mut queue, now), Some(first));
    assert_eq!(
        (state(&queue, old), state(&queue, asked)),
        (TransferState::Queued, TransferState::Running)
    );
    let second = want(&mut queue, 6, Priority::Vm);
    let (attempt, _) = queue
        .start(now)
        .expect("a vm's transfer preempts an operator's");
    assert_eq!(
        (state(&queue, second), state(&queue, asked)),
        (TransferState::Running, TransferState::Queued)
    );
    want(&mut queue, 7, Priority::Vm);
    assert_eq!(
        start(&mut queue, now),
        None,
        "transfers of equal priority do not preempt each other"
    );
    queue.forget(image(7).0);
    queue.ended(second, attempt, Ok(()), now, 0);
    assert_eq!(
        start(&mut queue, now),
        Some(asked),
        "a preempted transfer keeps its position"
    );
    queue.forget(first);
    assert_eq!(start(&mut queue, now), Some(old));
    assert_eq!(
        (state(&queue, young), state(&queue, third)),
        (TransferState::Queued, TransferState::Queued)
    );
}

#[test]
fn a_waiting_vm_raises_the_priority_of_its_image() {
    let mut queue = Queue::new(1, BTreeSet::new());
    let now = Instant::now();
    let copies = [1, 2].map(|number| want(&mut queue, number, Priority::Copy));
    assert_eq!(start(&mut queue, now), Some(copies[0]));
    assert_eq!(want(&mut queue, 2, Priority::Vm), copies[1]);
    assert_eq!(
        start(&mut queue, now),
        Some(copies[1]),
        "its priority was raised"
    );
    assert_eq!(want(&mut queue, 1, Priority::Vm), copies[0]);
    assert_eq!(start(&mut queue, now), None);
}

#[test]
fn a_failed_transfer_waits_behind_others_of_its_priority() {
    let mut queue = Queue::new(1, BTreeSet::new());
    let now = Instant::now();
    let [failing, other, last] = [1, 2, 3].map(|number| want(&mut queue, number, Priority::Copy));
    let later = |round: u32| now + BACKOFF_MAX * round;
    let mut started = Vec::new();
    for round in 1..=4 {
        let (attempt, next) = queue.start(later(round)).expect("one is due");
        started.push(next.image);
        let result = if next.image == failing {
            Err(gone())
        } else {
            Ok(())
        };
        queue.ended(next.image, attempt, result, later(round), 0);
    }
    assert_eq!(
        started,
        [failing, other, last, failing],
        "a failed transfer delayed others"
    );
}

#[test]
fn a_failed_transfer_backs_off_until_a_new_source_is_known() {
    let mut queue = queue();
    let now = Instant::now();
    let id = want(&mut queue, 1, Priority::Copy);
    let (attempt, _) = queue.start(now).expect("it is queued");
    queue.ended(id, attempt, Err(gone()), now, 255);
    let status = queue.status(id).expect("it is known");
    let retry_at = now + BACKOFF_MIN;
    assert_eq!(
        (status.state, status.failures),
        (
            TransferState::Failed {
                retry_at: Some(retry_at)
            },
            1
        )
    );
    assert_eq!(status.failure, Some(gone()));
    assert_eq!(queue.next_due(now), Some(retry_at));
    assert_eq!(start(&mut queue, now), None);
    let (_, manifest) = image(1);
    assert!(
        !queue.want(id, manifest.clone(), vec![source(1)], Priority::Copy),
        "nothing is new"
    );
    assert_eq!(start(&mut queue, now), None);
    assert!(queue.want(id, manifest, vec![source(2)], Priority::Copy));
    let (attempt, request) = queue.start(now).expect("a new source is used at once");
    assert_eq!(*request.sources.borrow(), [source(2)]);
    queue.ended(id, attempt, Err(gone()), now, 0);
    assert_eq!(
        queue.next_due(now),
        Some(now + BACKOFF_MIN),
        "half of twice the first delay"
    );
    assert_eq!(start(&mut queue, now + BACKOFF_MIN), Some(id));
}

#[test]
fn a_wrong_manifest_is_retried_only_on_request() {
    let mut queue = queue();
    let now = Instant::now();
    let id = want(&mut queue, 1, Priority::Copy);
    let (attempt, _) = queue.start(now).expect("it is queued");
    let wrong = Failure {
        class: FailureClass::Manifest,
        reason: "wrong".to_owned(),
    };
    queue.ended(id, attempt, Err(wrong.clone()), now, 0);
    assert_eq!(state(&queue, id), TransferState::Failed { retry_at: None });
    assert_eq!(
        (
            queue.next_due(now),
            start(&mut queue, now + BACKOFF_MAX * 100)
        ),
        (None, None)
    );
    assert_eq!(
        queue.status(id).and_then(|status| status.failure),
        Some(wrong)
    );
    queue.resume(id);
    assert_eq!(start(&mut queue, now), Some(id));
}

#[test]
fn transfers_without_space_are_retried_when_space_is_freed() {
    let mut queue = queue();
    let now = Instant::now();
    let ids = [1, 2].map(|number| want(&mut queue, number, Priority::Copy));
    for (id, class) in ids
        .into_iter()
        .zip([FailureClass::NoSpace, FailureClass::PeerGone])
    {
        let (attempt, request) = queue.start(now).expect("it is queued");
        assert_eq!(request.image, id);
        queue.ended(
            id,
            attempt,
            Err(Failure {
                class,
                reason: "no".to_owned(),
            }),
            now,
            0,
        );
    }
    assert!(queue.retry_for_space() && !queue.retry_for_space());
    assert_eq!(
        (start(&mut queue, now), start(&mut queue, now)),
        (Some(ids[0]), None)
    );
}

#[test]
fn a_failure_is_shown_until_content_arrives() {
    let mut queue = queue();
    let now = Instant::now();
    let id = want(&mut queue, 1, Priority::Copy);
    let failure = |queue: &Queue| queue.status(id).and_then(|status| status.failure);
    let receive = |queue: &Queue| {
        queue.transfers[&id]
            .progress
            .send_modify(|progress| progress.bytes_received = 9)
    };
    let (attempt, _) = queue.start(now).expect("it is queued");
    receive(&queue);
    assert_eq!(failure(&queue), None);
    queue.ended(id, attempt, Err(gone()), now, 255);
    assert_eq!(failure(&queue), Some(gone()));
    queue.start(now + BACKOFF_MIN).expect("it is due");
    assert_eq!(
        failure(&queue),
        Some(gone()),
        "content of the previous attempt does not count"
    );
    receive(&queue);
    assert_eq!(failure(&queue), None);
}

#[test]
fn the_backoff_does_not_grow_while_content_arrives() {
    let mut queue = queue();
    let mut now = Instant::now();
    let image = want(&mut queue, 1, Priority::Copy);
    let mut waits = Vec::new();
    for bytes_received in [0, 0, 0, 5, 0] {
        let (attempt, request) = queue.start(now).expect("it is due");
        request
            .progress
            .send_modify(|progress| progress.bytes_received = bytes_received);
        queue.ended(image, attempt, Err(gone()), now, 0);
        let due = queue.next_due(now).expect("the transfer is retried");
        waits.push(due - now);
        now = due;
    }
    assert!(waits[0] < waits[1] && waits[1] < waits[2], "{waits:?}");
    assert_eq!(
        (waits[3], waits[4]),
        (waits[0], waits[1]),
        "content had arrived"
    );
}

#[test]
fn the_end_of_an_earlier_attempt_does_not_affect_a_later_one() {
    let mut queue = queue();
    let now = Instant::now();
    let id = want(&mut queue, 1, Priority::Copy);
    let (old, _) = queue.start(now).expect("it is queued");
    assert!(queue.forget(id) && !queue.forget(id));
    assert_eq!(queue.status(id), None);
    want(&mut queue, 1, Priority::Copy);
    queue.ended(id, old, Ok(()), now, 0);
    assert_eq!(state(&queue, id), TransferState::Queued);
    let (earlier, _) = queue.start(now).expect("it is queued");
    queue.pause(id);
    queue.resume(id);
    queue.start(now).expect("the transfer continues");
    queue.ended(id, earlier, Err(gone()), now, 0);
    assert_eq!(state(&queue, id), TransferState::Running);
}

#[test]
fn a_paused_transfer_waits_until_it_is_resumed() {
    let (id, manifest) = image(1);
    let now = Instant::now();
    let mut queue = Queue::new(RUNNING_MAX, [id].into());
    want(&mut queue, 1, Priority::Copy);
    let other = want(&mut queue, 2, Priority::Copy);
    queue.want(id, manifest, vec![source(9)], Priority::Vm);
    assert_eq!(
        (state(&queue, id), start(&mut queue, now)),
        (TransferState::Paused, Some(other))
    );
    assert_eq!(start(&mut queue, now), None);
    queue.resume(id);
    assert_eq!(start(&mut queue, now), Some(id));
    queue.pause(id);
    assert_eq!(
        (state(&queue, id), start(&mut queue, now)),
        (TransferState::Paused, None)
    );
    assert_eq!(queue.counts()[&(Priority::Vm, "paused")], 1);
    assert!(queue.forget(id) && queue.paused.is_empty());
}

#[test]
fn only_an_operators_own_request_can_be_cancelled() {
    let mut queue = queue();
    let now = Instant::now();
    let id = want(&mut queue, 1, Priority::Operator);
    assert!(queue.status(id).expect("it is known").is_requested);
    assert_eq!(start(&mut queue, now), Some(id));
    assert_eq!(
        (queue.cancel_request(id), queue.status(id)),
        (Cancelled::Gone, None)
    );
    want(&mut queue, 1, Priority::Operator);
    want(&mut queue, 1, Priority::Copy);
    assert_eq!(
        queue.status(id).expect("it is known").priority,
        Priority::Operator
    );
    assert_eq!(queue.cancel_request(id), Cancelled::Wanted(Priority::Copy));
    assert_eq!(
        queue.status(id).expect("it is known").priority,
        Priority::Copy
    );
}

#[test]
fn an_incomplete_transfer_expires_at_its_deadline() {
    let mut queue = Queue::new(1, BTreeSet::new());
    let now = Instant::now();
    let until = now + BACKOFF_MAX;
    let id = want(&mut queue, 1, Priority::Operator);
    queue.set_deadline(id, Some(until));
    let (attempt, _) = queue.start(now).expect("it is queued");
    let before = until - Duration::from_millis(1);
    assert_eq!(
        (queue.next_due(now), queue.expire(before)),
        (Some(until), Vec::new())
    );
    assert_eq!(
        (queue.expire(until), queue.expire(until)),
        (vec![id], Vec::new()),
        "the expiry is reported once"
    );
    queue.ended(id, attempt, Ok(()), until, 0);
    let status = queue.status(id).expect("an expired request stays visible");
    assert_eq!(
        (status.state, status.is_expired),
        (TransferState::Failed { retry_at: None }, true)
    );
    assert_eq!(
        status.failure.map(|failure| failure.class),
        Some(FailureClass::Deadline)
    );
    let (_, manifest) = image(1);
    queue.want(id, manifest, vec![source(2)], Priority::Operator);
    assert_eq!(
        (
            start(&mut queue, until + BACKOFF_MAX),
            queue.next_due(until)
        ),
        (None, None),
        "a new source does not revive an expired request"
    );
    queue.set_deadline(id, None);
    assert_eq!(
        start(&mut queue, until),
        Some(id),
        "the image was requested again"
    );
    assert_eq!(queue.status(id).and_then(|status| status.failure), None);
}

#[test]
fn resuming_revives_a_paused_transfer_that_has_expired() {
    let mut queue = queue();
    let now = Instant::now();
    let id = want(&mut queue, 1, Priority::Operator);
    queue.set_deadline(id, Some(now));
    queue.pause(id);
    assert_eq!(
        (queue.expire(now), state(&queue, id)),
        (vec![id], TransferState::Failed { retry_at: None })
    );
    queue.resume(id);
    assert_eq!(
        (queue.expire(now), start(&mut queue, now)),
        (Vec::new(), Some(id))
    );
}

#[test]
fn a_transfer_that_the_cluster_wants_continues_after_its_deadline() {
    let mut queue = queue();
    let now = Instant::now();
    let ids = [1, 2].map(|number| want(&mut queue, number, Priority::Operator));
    ids.into_iter()
        .for_each(|id| queue.set_deadline(id, Some(now)));
    want(&mut queue, 1, Priority::Copy);
    assert_eq!(queue.expire(now), ids);
    let status = queue.status(ids[0]).expect("it is known");
    assert_eq!(
        (status.state, status.priority, status.is_requested),
        (TransferState::Queued, Priority::Copy, false)
    );
    // The cluster wants the other image only after its deadline has passed.
    assert_eq!(want(&mut queue, 2, Priority::Copy), ids[1]);
    assert_eq!(
        (start(&mut queue, now), start(&mut queue, now)),
        (Some(ids[0]), Some(ids[1]))
    );
    assert_eq!(
        queue.cancel_request(ids[1]),
        Cancelled::Wanted(Priority::Copy)
    );
}

#[test]
fn prefetches_are_preempted_by_all_other_transfers() {
    for priority in [Priority::Copy, Priority::Operator, Priority::Vm] {
        let mut queue = queue();
        let now = Instant::now();
        let ahead = [1, 2].map(|number| want(&mut queue, number, Priority::Prefetch));
        assert_eq!(
            (start(&mut queue, now), start(&mut queue, now)),
            (Some(ahead[0]), Some(ahead[1]))
        );
        let needed = want(&mut queue, 3, priority);
        let (attempt, _) = queue.start(now).expect("there is a slot for it");
        assert_eq!(
            ahead.map(|image| state(&queue, image)),
            [TransferState::Queued, TransferState::Queued],
            "{priority:?}"
        );
        assert_eq!(
            start(&mut queue, now),
            None,
            "a prefetch would take bandwidth from the needed transfer"
        );
        assert_eq!(queue.counts()[&(Priority::Prefetch, "queued")], 2);
        queue.ended(needed, attempt, Err(gone()), now, 0);
        assert_eq!(
            start(&mut queue, now),
            Some(ahead[0]),
            "no other transfer runs, so the prefetch continues"
        );
        assert_eq!(
            want(&mut queue, 1, priority),
            ahead[0],
            "the prefetched image is now needed"
        );
        assert_eq!(start(&mut queue, now), None);
        assert_eq!(
            (state(&queue, ahead[0]), state(&queue, ahead[1])),
            (TransferState::Running, TransferState::Queued)
        );
    }
}

#[test]
fn prefetches_wait_while_another_transfer_runs() {
    let mut queue = queue();
    let now = Instant::now();
    let copy = want(&mut queue, 1, Priority::Copy);
    let ahead = [2, 3].map(|number| want(&mut queue, number, Priority::Prefetch));
    let (attempt, request) = queue.start(now).expect("it is alone");
    assert_eq!((request.image, start(&mut queue, now)), (copy, None));
    queue.ended(copy, attempt, Ok(()), now, 0);
    assert_eq!(
        (start(&mut queue, now), start(&mut queue, now)),
        (Some(ahead[0]), Some(ahead[1]))
    );
}

#[test]
fn a_transfer_that_the_cluster_no_longer_wants_continues_only_for_an_operator() {
    let mut queue = queue();
    let now = Instant::now();
    let [gone, asked] = [1, 2].map(|number| want(&mut queue, number, Priority::Vm));
    want(&mut queue, 2, Priority::Operator);
    assert_eq!(
        queue
            .status(asked)
            .map(|status| (status.priority, status.wanted)),
        Some((Priority::Vm, Some(Priority::Vm)))
    );
    want(&mut queue, 2, Priority::Copy);
    assert_eq!(
        queue.status(asked).map(|status| status.priority),
        Some(Priority::Operator),
        "no vm waits for the image"
    );
    queue.pause(gone);
    for image in [gone, asked] {
        queue.withdraw(image);
    }
    assert_eq!(
        queue
            .list()
            .into_iter()
            .map(|(image, _)| image)
            .collect::<Vec<_>>(),
        [asked]
    );
    assert_eq!(start(&mut queue, now), Some(asked));
    want(&mut queue, 1, Priority::Copy);
    assert_eq!(
        start(&mut queue, now),
        Some(gone),
        "the pause was removed with the transfer"
    );
}

#[test]
fn a_transfer_that_a_guest_reads_needs_no_slot() {
    let mut queue = Queue::new(1, BTreeSet::new());
    let now = Instant::now();
    let [vm, first, second] = [
        (1, Priority::Vm),
        (2, Priority::Guest),
        (3, Priority::Guest),
    ]
    .map(|(number, priority)| want(&mut queue, number, priority));
    assert_eq!(
        (start(&mut queue, now), start(&mut queue, now)),
        (Some(first), Some(second))
    );
    assert_eq!(
        (start(&mut queue, now), state(&queue, vm)),
        (None, TransferState::Queued)
    );
}

#[test]
fn the_backoff_grows_when_the_disk_loses_content() {
    let mut queue = queue();
    let mut now = Instant::now();
    let id = want(&mut queue, 1, Priority::Copy);
    for (class, failures) in [
        (FailureClass::Storage, 1),
        (FailureClass::Damaged, 2),
        (FailureClass::Storage, 3),
        (FailureClass::PeerGone, 1),
    ] {
        now += BACKOFF_MAX;
        let (attempt, request) = queue.start(now).expect("it is due");
        request
            .progress
            .send_modify(|progress| progress.bytes_received = 1 << 30);
        queue.ended(
            id,
            attempt,
            Err(Failure {
                class,
                reason: String::new(),
            }),
            now,
            0,
        );
        assert_eq!(
            queue.status(id).map(|status| status.failures),
            Some(failures),
            "{class:?}"
        );
    }
}
