//! Tests of prefetches: their nodes, reasons and ends, by example and over random clusters.

use std::collections::BTreeSet;

use blixard_core::{
    AgentStep, Change, Command, ImageId, LocalImage, LocalView, Need, NodeId, Observed,
    PREFETCHES_MAX, PREFETCHES_PER_NODE_MAX, Phase, PrefetchReason, SITE_LABEL, State, UnixMs,
    VmSpec, reconcile,
};
use proptest::prelude::*;

use crate::generator::{by_node, by_user, cluster, manifest, spec, vm_id};

const NOW: UnixMs = UnixMs(100_000_000);
const HOUR_MS: u64 = 3600 * 1000;

fn id(index: u8) -> ImageId {
    manifest(index).id()
}

fn nodes(ids: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
    ids.into_iter().map(NodeId).collect()
}

fn at(now: UnixMs, node: u64, change: Change) -> Command {
    Command {
        at: now,
        ..by_node(node, change)
    }
}

fn add_copy(state: &mut State, node: u64, image: u8) {
    state
        .apply(&by_node(
            node,
            Change::ReportCopy {
                image: id(image),
                node: NodeId(node),
                present: true,
            },
        ))
        .unwrap();
}

fn set_site(state: &mut State, node: u64, site: &str) {
    let mut record = state.nodes[&NodeId(node)].clone();
    record.labels.insert(SITE_LABEL.to_owned(), site.to_owned());
    state
        .apply(&by_node(node, Change::UpdateNode(record)))
        .unwrap();
}

/// Creates a vm with an image and reports its first start on a node.
fn start(state: &mut State, number: u8, image: u8, node: u64, now: UnixMs) {
    let vm = vm_id(number);
    let name = format!("vm-{number}").parse().unwrap();
    let spec = VmSpec {
        memory_mib: 16,
        ..spec(image)
    };
    state
        .apply(&by_user(
            now.0,
            Change::CreateVm {
                id: vm,
                name,
                spec,
                start: true,
            },
        ))
        .unwrap();
    state
        .apply(&at(
            now,
            node,
            Change::PlaceVm {
                id: vm,
                node: NodeId(node),
                epoch: 1,
            },
        ))
        .unwrap();
    let observed = Observed {
        epoch: 1,
        run: 1,
        phase: Phase::Running,
        since: now,
        restarts: 0,
    };
    let report = Change::ReportVm {
        id: vm,
        node: NodeId(node),
        observed,
    };
    state.apply(&at(now, node, report.clone())).unwrap();
    // A repeated report, for example after a restart of the node, is no further start.
    state.apply(&at(now, node, report)).unwrap();
}

/// Applies the planned prefetches, all of which must be accepted.
fn apply_plan(state: &mut State, plan: &[(ImageId, NodeId, PrefetchReason)], now: UnixMs) {
    for (image, node, reason) in plan {
        let change = Change::Prefetch {
            image: *image,
            node: *node,
            reason: reason.clone(),
        };
        state.apply(&at(now, 1, change)).unwrap();
    }
    assert_eq!(state.check(), Ok(()));
}

#[test]
fn images_of_a_silent_node_are_prefetched_until_it_answers() {
    let mut state = cluster(4);
    (0..3).for_each(|image| add_copy(&mut state, 2, image));
    add_copy(&mut state, 3, 2);
    assert_eq!(
        state.plan_prefetches(&nodes(1..=4), NOW),
        [],
        "all nodes answer"
    );
    let steady = nodes([1, 3, 4]);
    let plan = state.plan_prefetches(&steady, NOW);
    // Image 2 still has copies on nodes 1 and 3. Node 4 holds the least.
    let failing = PrefetchReason::Failing(NodeId(2));
    let mut expected = [
        (id(0), NodeId(4), failing.clone()),
        (id(1), NodeId(3), failing),
    ];
    expected.sort_by_key(|(image, ..)| *image);
    assert_eq!(
        plan.iter().map(|(image, ..)| *image).collect::<Vec<_>>(),
        expected
            .iter()
            .map(|(image, ..)| *image)
            .collect::<Vec<_>>()
    );
    assert!(
        plan.iter()
            .all(|(_, node, reason)| node.0 > 2 && *reason == expected[0].2),
        "{plan:?}"
    );
    apply_plan(&mut state, &plan, NOW);
    assert_eq!(
        (
            state.plan_prefetches(&steady, NOW),
            state.plan_prefetch_ends(&steady, NOW)
        ),
        (vec![], vec![])
    );
    // One copy is complete. If the node stays away for good, there are enough copies by then.
    let (image, node, _) = plan[0].clone();
    state
        .apply(&by_node(
            node.0,
            Change::ReportCopy {
                image,
                node,
                present: true,
            },
        ))
        .unwrap();
    assert!(
        state
            .plan_copies(&steady)
            .iter()
            .all(|(other, _)| *other != image)
    );
    // The other copy is now wanted on the node that already prefetches it.
    let (image, node, _) = plan[1].clone();
    assert_eq!(state.plan_copies(&steady), [(image, node)]);
    let back = nodes(1..=4);
    assert_eq!(state.plan_prefetch_ends(&back, NOW), [(image, node)]);
    state
        .apply(&by_node(
            1,
            Change::EndPrefetch {
                image,
                node,
                is_refused: false,
            },
        ))
        .unwrap();
    assert!(state.prefetches.is_empty());
}

#[test]
fn images_often_started_at_a_site_are_prefetched_there() {
    let mut state = cluster(5);
    for (node, site) in [(1, "hq"), (2, "fra"), (3, "fra"), (4, "fra"), (5, "fra")] {
        set_site(&mut state, node, site);
    }
    let all = nodes(1..=5);
    let day = UnixMs(NOW.0 + 24 * HOUR_MS);
    start(&mut state, 1, 0, 2, NOW);
    start(&mut state, 2, 0, 2, NOW);
    start(&mut state, 3, 0, 1, NOW);
    assert_eq!(
        state.plan_prefetches(&all, NOW),
        [],
        "two starts are too few"
    );
    start(&mut state, 4, 0, 2, day);
    let site = PrefetchReason::Site("fra".into());
    let plan = state.plan_prefetches(&all, day);
    assert_eq!(
        plan,
        [(id(0), NodeId(3), site.clone())],
        "the previous day counts, and node 2 fetches it for its vms"
    );
    assert_eq!(site.to_string(), "often started at site fra");
    apply_plan(&mut state, &plan, day);
    assert_eq!(state.plan_prefetches(&all, day), []);
    let mut without = nodes([1, 2, 4, 5]);
    assert_eq!(
        state.plan_prefetch_ends(&without, day),
        [(id(0), NodeId(3))],
        "node 3 does not answer"
    );
    assert_eq!(
        state.plan_prefetches(&without, day),
        [(id(0), NodeId(4), PrefetchReason::Site("fra".into()))]
    );
    without.remove(&NodeId(1));
    assert_eq!(
        state.plan_prefetches(&without, day),
        [],
        "the only holder, node 1, does not answer"
    );
    let later = UnixMs(day.0 + 48 * HOUR_MS);
    assert_eq!(state.plan_prefetch_ends(&all, day), []);
    assert_eq!(
        state.plan_prefetch_ends(&all, later),
        [(id(0), NodeId(3))],
        "it was started there long ago"
    );
}

#[test]
fn an_empty_site_is_no_reason_for_a_prefetch() {
    let mut state = cluster(4);
    (2..=4).for_each(|node| set_site(&mut state, node, ""));
    (1..=3).for_each(|number| start(&mut state, number, 0, 2, NOW));
    assert_eq!(
        state.plan_prefetches(&nodes(1..=4), NOW),
        [],
        "apply would reject it"
    );
}

#[test]
fn a_node_that_refused_gets_no_prefetch_for_an_hour() {
    let mut state = cluster(4);
    add_copy(&mut state, 2, 0);
    let steady = nodes([1, 3, 4]);
    let of_first = |state: &State, now| {
        let plan = state.plan_prefetches(&steady, now).into_iter();
        plan.filter(|(image, ..)| *image == id(0))
            .map(|(_, node, _)| node.0)
            .collect::<Vec<_>>()
    };
    assert_eq!(of_first(&state, NOW), [3]);
    apply_plan(
        &mut state,
        &[(id(0), NodeId(3), PrefetchReason::Failing(NodeId(2)))],
        NOW,
    );
    let refuse = Change::EndPrefetch {
        image: id(0),
        node: NodeId(3),
        is_refused: true,
    };
    assert!(
        state.apply(&at(NOW, 4, refuse.clone())).is_err(),
        "only the node itself can refuse"
    );
    state.apply(&at(NOW, 3, refuse)).unwrap();
    assert_eq!(of_first(&state, NOW), [4]);
    assert_eq!(
        state.plan_prefetch_ends(&steady, UnixMs(NOW.0 + HOUR_MS - 1)),
        []
    );
    assert_eq!(
        state.plan_prefetch_ends(&steady, UnixMs(NOW.0 + HOUR_MS)),
        [(id(0), NodeId(3))]
    );
}

#[test]
fn a_needed_image_is_fetched_instead_of_prefetched() {
    let mut state = cluster(2);
    apply_plan(
        &mut state,
        &[(id(0), NodeId(2), PrefetchReason::Site("a".into()))],
        NOW,
    );
    let plan = |state: &State, here: Option<LocalImage>| {
        let images = here.map(|here| (id(0), here)).into_iter().collect();
        let plan = reconcile(
            NodeId(2),
            state,
            &LocalView {
                images,
                ..LocalView::default()
            },
            NOW,
        );
        plan.actions
            .into_iter()
            .filter(|action| !matches!(action, AgentStep::Propose(_)))
            .collect::<Vec<_>>()
    };
    let ahead = AgentStep::Prefetch { image: id(0) };
    let coming = Some(LocalImage::Prefetching);
    assert_eq!(plan(&state, None), [ahead]);
    assert_eq!(plan(&state, coming.clone()), []);
    let mut wanted = state.clone();
    wanted
        .apply(&by_node(
            1,
            Change::WantCopy {
                image: id(0),
                node: NodeId(2),
            },
        ))
        .unwrap();
    assert!(wanted.prefetches.is_empty());
    assert_eq!(
        plan(&wanted, coming.clone()),
        [AgentStep::FetchImage {
            image: id(0),
            need: Need::Copy
        }]
    );
    state
        .apply(&by_node(
            1,
            Change::EndPrefetch {
                image: id(0),
                node: NodeId(2),
                is_refused: false,
            },
        ))
        .unwrap();
    assert_eq!(
        plan(&state, coming),
        [AgentStep::CancelPrefetch { image: id(0) }]
    );
    assert_eq!(plan(&state, None), []);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    /// In any cluster, apply accepts each planned prefetch, and none is ended right after it began. No node gets more
    /// than the limits allow, or an image that it already has or that no node can provide.
    #[test]
    fn plans_are_accepted_bounded_and_stable(
        held in proptest::collection::vec((2_u64..8, 0_u8..3), 0..12),
        wanted in proptest::collection::vec((2_u64..8, 0_u8..3), 0..4),
        not_sharing in proptest::collection::btree_set(2_u64..8, 0..3),
        silent in proptest::collection::btree_set(1_u64..8, 0..4),
        started in proptest::collection::vec((1_u64..8, 0_u8..3), 0..8),
        refused in proptest::collection::vec((2_u64..8, 0_u8..3), 0..4),
        minutes in 0_u64..5000,
    ) {
        let mut state = cluster(7);
        (1..=7).for_each(|node| set_site(&mut state, node, if node % 2 == 0 { "even" } else { "odd" }));
        held.iter().for_each(|(node, image)| add_copy(&mut state, *node, *image));
        for (node, image) in wanted {
            let _ = state.apply(&by_node(1, Change::WantCopy { image: id(image), node: NodeId(node) }));
        }
        for (number, (node, image)) in (1_u8..).zip(started) {
            start(&mut state, number, image, node, NOW);
        }
        for (node, image) in &refused {
            let image = id(*image);
            let node = NodeId(*node);
            let _ = state.apply(&by_node(1, Change::Prefetch { image, node, reason: PrefetchReason::Site("even".into()) }));
            let _ = state.apply(&at(NOW, node.0, Change::EndPrefetch { image, node, is_refused: true }));
        }
        for node in &not_sharing {
            state.nodes.get_mut(&NodeId(*node)).unwrap().shares_images = false;
        }
        prop_assert_eq!(state.check(), Ok(()));
        let now = UnixMs(NOW.0 + minutes * 60_000);
        let steady: BTreeSet<NodeId> = (1..=7).filter(|node| !silent.contains(node)).map(NodeId).collect();
        let plan = state.plan_prefetches(&steady, now);
        prop_assert!(plan.len() <= PREFETCHES_MAX);
        for (image, node, reason) in &plan {
            let record = &state.images[image];
            prop_assert!(!record.holders.contains(node) && !record.wanted.contains(node));
            prop_assert!(steady.contains(node) && !not_sharing.contains(&node.0), "{node} cannot fetch images");
            let can_provide = |holder: &NodeId| steady.contains(holder) && !not_sharing.contains(&holder.0);
            prop_assert!(record.holders.iter().any(can_provide), "no node can provide it");
            prop_assert!(plan.iter().filter(|(_, other, _)| other == node).count() <= PREFETCHES_PER_NODE_MAX);
            match reason {
                PrefetchReason::Failing(silent) => prop_assert!(record.holders.contains(silent) && !steady.contains(silent)),
                PrefetchReason::Site(site) => prop_assert_eq!(&state.nodes[node].labels[SITE_LABEL], site),
            }
        }
        apply_plan(&mut state, &plan, now);
        let ends = state.plan_prefetch_ends(&steady, now);
        for (image, node, _) in &plan {
            prop_assert!(!ends.contains(&(*image, *node)), "a new prefetch is ended at once");
        }
        for (image, node) in ends {
            state.apply(&at(now, 1, Change::EndPrefetch { image, node, is_refused: false })).unwrap();
        }
        prop_assert_eq!(state.check(), Ok(()));
        prop_assert_eq!(state.plan_prefetch_ends(&steady, now), []);
    }
}
