//! Tests of the state machine and its snapshots.

use futures::FutureExt;

use super::super::environment::Entry;
use super::super::real::Real;
use super::*;

fn meta(index: u64) -> SnapshotMeta {
    let id = LogId::new(
        openraft::vote::leader_id_std::CommittedLeaderId::new(1),
        index,
    );
    SnapshotMeta {
        last_log_id: Some(id),
        last_membership: StoredMembership::default(),
    }
}

#[tokio::test]
async fn an_older_snapshot_does_not_replace_a_newer_one() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.redb");
    let mut machine = Machine::<Real>::open(Database::create(&path).unwrap(), path).unwrap();
    let newer = Bytes::from(State::default().encode());
    machine.store(&meta(9), newer.clone(), None).await.unwrap();
    // A snapshot that was being built when the leader sent the newer one.
    machine
        .store(&meta(5), Bytes::from_static(b"older"), None)
        .await
        .unwrap();
    let kept = machine.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!((kept.meta, kept.snapshot), (meta(9), newer));
    machine
        .store(&meta(12), Bytes::from_static(b"newest"), None)
        .await
        .unwrap();
    assert_eq!(
        machine.get_current_snapshot().await.unwrap().unwrap().meta,
        meta(12)
    );
}

#[tokio::test]
async fn an_installed_snapshot_makes_an_erasure_due_until_that_is_recorded() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.redb");
    let open = || Machine::<Real>::open(Database::create(&path).unwrap(), path.clone()).unwrap();
    let mut machine = open();
    let state = Bytes::from(State::default().encode());
    machine.install_snapshot(&meta(9), state).await.unwrap();
    machine.record_erasure(8).await.unwrap();
    assert_eq!(machine.erasure_due(), Some(9));

    drop(machine);
    let machine = open();
    assert_eq!(machine.erasure_due(), Some(9));
    machine.record_erasure(9).await.unwrap();
    assert_eq!(machine.erasure_due(), None);

    drop(machine);
    assert_eq!(open().erasure_due(), None);
}

#[tokio::test]
async fn a_large_group_writes_fewer_snapshots() {
    for (members, applied, is_due) in [(64, 100, true), (1000, 49_999, false), (1000, 50_000, true)]
    {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let mut machine = Machine::<Real>::open(Database::create(&path).unwrap(), path).unwrap();
        let nodes: BTreeMap<_, _> = (0..members)
            .map(|id| (id, openraft::BasicNode::default()))
            .collect();
        let payload =
            EntryPayload::Membership(openraft::Membership::new(vec![[0].into()], nodes).unwrap());
        let entry = Entry {
            log_id: meta(applied).last_log_id.unwrap(),
            payload,
        };
        machine
            .apply(futures::stream::iter([Ok((entry, None))]))
            .await
            .unwrap();
        assert_eq!(
            machine.try_create_snapshot_builder(false).await.is_some(),
            is_due,
            "{members} {applied}"
        );
    }
}

#[tokio::test]
async fn members_outside_of_the_raft_group_defer_snapshots_too() {
    use crate::testing;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.redb");
    let mut machine = Machine::<Real>::open(Database::create(&path).unwrap(), path).unwrap();
    let mut state = State::default();
    for id in (1..=100).map(NodeId) {
        let node = testing::node(id, testing::absent(), "0.5.0");
        state.nodes.insert(id, node);
    }
    machine.members.replace(&state);

    for (applied, is_due) in [(4999, false), (5000, true)] {
        machine.progress_mut().applied = meta(applied).last_log_id;
        let builder = machine.try_create_snapshot_builder(false).await;
        assert_eq!(builder.is_some(), is_due, "{applied}");
    }
}

#[tokio::test]
async fn reading_a_snapshot_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.redb");
    let mut machine =
        Machine::<Real>::open(Database::create(&path).unwrap(), path.clone()).unwrap();
    machine
        .store(&meta(9), Bytes::from_static(b"state"), None)
        .await
        .unwrap();
    let before = std::fs::read(&path).unwrap();
    assert_eq!(
        machine.get_current_snapshot().await.unwrap().unwrap().meta,
        meta(9)
    );
    assert!(
        std::fs::read(&path).unwrap() == before,
        "reading the snapshot changed the file"
    );
}

#[test]
fn entries_wait_without_blocking_while_a_snapshot_is_encoded() {
    let one_thread = tokio::runtime::Builder::new_current_thread()
        .max_blocking_threads(1)
        .build()
        .unwrap();
    one_thread.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let mut machine = Machine::<Real>::open(Database::create(&path).unwrap(), path).unwrap();
        // The only blocking thread is busy, so the snapshot has to wait.
        let (end, busy) = std::sync::mpsc::channel::<()>();
        drop(tokio::task::spawn_blocking(move || busy.recv()));
        let mut builder = machine.clone();
        let mut building = Box::pin(builder.build_snapshot());
        assert!(building.as_mut().now_or_never().is_none());
        let log_id = meta(1).last_log_id;
        let entry = Entry {
            log_id: log_id.unwrap(),
            payload: EntryPayload::Blank,
        };
        let mut applying = Box::pin(machine.apply(futures::stream::iter([Ok((entry, None))])));
        assert!(
            applying.as_mut().now_or_never().is_none(),
            "the snapshot was encoded on the thread of all tasks"
        );
        drop(end);
        let (snapshot, applied) = tokio::join!(building, applying);
        applied.unwrap();
        assert_eq!(snapshot.unwrap().meta.last_log_id, None);
        assert_eq!(machine.last_applied(), log_id);
    });
}
