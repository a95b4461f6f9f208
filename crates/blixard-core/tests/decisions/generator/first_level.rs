//! Commands of feature level 1.

use super::*;

fn phase() -> impl Strategy<Value = Phase> {
    let reason = || prop_oneof![9 => Just("it ended".to_owned()), 1 => Just("x".repeat(2000))];
    prop_oneof![
        Just(Phase::Preparing),
        Just(Phase::Running),
        Just(Phase::Stopping),
        option::of(reason()).prop_map(|reason| Phase::Stopped { reason }),
        (reason(), any::<bool>()).prop_map(|(reason, retrying)| Phase::Failed { reason, retrying }),
    ]
}

fn observed() -> impl Strategy<Value = Observed> {
    (0_u64..4, 0_u64..4, phase(), 0_u64..1000, 0_u32..3).prop_map(
        |(epoch, run, phase, since, restarts)| Observed {
            epoch,
            run,
            phase,
            since: UnixMs(since),
            restarts,
        },
    )
}

fn note() -> impl Strategy<Value = Note> {
    prop_oneof![
        (0_u64..9).prop_map(|term| Note::Leads { term }),
        btree_set(node_id(), 0..4).prop_map(Note::Voters),
        node_id().prop_map(Note::Lost),
        node_id().prop_map(Note::Back),
        (node_id(), any::<bool>()).prop_map(|(to, is_direct)| Note::Path { to, is_direct }),
        vec(any_vm(), 0..3).prop_map(|adopted| Note::Started { adopted }),
        (any_image(), any::<bool>()).prop_map(|(image, retrying)| Note::ImageFailing {
            image,
            reason: "gone".into(),
            retrying
        }),
    ]
}

fn prefetch_reason() -> impl Strategy<Value = PrefetchReason> {
    let site = prop_oneof![9 => Just("a".to_owned()), 1 => Just(String::new())]
        .prop_map(PrefetchReason::Site);
    prop_oneof![node_id().prop_map(PrefetchReason::Failing), site]
}

fn recorded_operation() -> impl Strategy<Value = Change> {
    use AuditOperation::{DeleteVm, LimitTransfers, PinImage};
    let operation =
        prop_oneof![6 => Just(LimitTransfers), 2 => Just(PinImage), 1 => Just(DeleteVm)];
    let object = prop_oneof![8 => Just("big on node 2".to_owned()), 1 => Just(String::new()), 1 => Just("x".repeat(161))];
    (node_id(), 198_u8..202, operation, object).prop_map(|(node, key, operation, object)| {
        Change::RecordDeed {
            node,
            client: endpoint(key),
            deed: operation,
            object,
        }
    })
}

/// Disks of the pool have about a thousand bytes, so some of these ranges end beyond them. Some ranges overlap.
fn boot() -> impl Strategy<Value = BootRecord> {
    let range = (0_u64..1100, 0_u64..200).prop_map(|(start, bytes)| ByteRange {
        start,
        end: start + bytes,
    });
    (vec(range, 0..4), any::<bool>()).prop_map(|(ranges, is_whole)| BootRecord { ranges, is_whole })
}

pub(super) fn change() -> impl Strategy<Value = Change> {
    let shown = option::weighted(0.9, (1_u8..4, secret()));
    let shown = shown
        .prop_map(|shown| shown.map(|(id, secret)| (TokenId([id; 8]), SecretHash([secret; 32]))));
    let timeout = prop_oneof![9 => 0_u64..60_000, 1 => any::<u64>()];
    prop_oneof![
        1 => Just(init().change),
        2 => (0_u8..9, 0_u8..18).prop_map(|(voters, copies)| Change::ChangeSettings(Settings { voters, copies })),
        4 => token().prop_map(Change::CreateToken),
        1 => (1_u8..4).prop_map(|id| Change::RevokeToken(TokenId([id; 8]))),
        5 => (any_node(), shown).prop_map(|(node, token)| Change::AdmitNode { node, token }),
        2 => any_node().prop_map(Change::UpdateNode),
        2 => (node_id(), any::<bool>()).prop_map(|(node, force)| Change::RemoveNode { node, force }),
        1 => client().prop_map(Change::GrantClient),
        1 => prop_oneof![20 => 201_u8..203, 1 => Just(200)].prop_map(|key| Change::RevokeClient(endpoint(key))),
        3 => any_catalog_image().prop_map(Change::AddImage),
        1 => any_image().prop_map(Change::DeleteImage),
        3 => (any_image(), node_id()).prop_map(|(image, node)| Change::WantCopy { image, node }),
        4 => (any_image(), node_id(), proptest::bool::weighted(0.8))
            .prop_map(|(image, node, present)| Change::ReportCopy { image, node, present }),
        3 => (any_image(), node_id()).prop_map(|(image, node)| Change::ReleaseCopy { image, node }),
        3 => (any_image(), node_id(), boot()).prop_map(|(image, node, record)| Change::RecordBoot { image, node, record }),
        10 => (any_vm(), 1_u8..8, any_spec(), any::<bool>()).prop_map(|(id, name, spec, start)| {
            Change::CreateVm { id, name: format!("vm-{name}").parse().expect("a vm name"), spec, start }
        }),
        4 => any_vm().prop_map(Change::StartVm),
        3 => (any_vm(), timeout.clone()).prop_map(|(id, timeout_ms)| Change::StopVm { id, timeout_ms }),
        2 => (any_vm(), timeout).prop_map(|(id, timeout_ms)| Change::RestartVm { id, timeout_ms }),
        3 => any_vm().prop_map(Change::DeleteVm),
        12 => (any_vm(), node_id(), 0_u64..4).prop_map(|(id, node, epoch)| Change::PlaceVm { id, node, epoch }),
        8 => (any_vm(), node_id(), observed())
            .prop_map(|(id, node, observed)| Change::ReportVm { id, node, observed }),
        4 => (any_vm(), node_id(), 0_u64..4).prop_map(|(id, node, epoch)| Change::ForgetVm { id, node, epoch }),
        3 => note().prop_map(Change::Note),
        2 => recorded_operation(),
        4 => (any_image(), node_id(), prefetch_reason()).prop_map(|(image, node, reason)| Change::Prefetch { image, node, reason }),
        2 => (any_image(), node_id(), any::<bool>()).prop_map(|(image, node, is_refused)| Change::EndPrefetch { image, node, is_refused }),
        1 => (node_id(), node_id(), 0_u64..100).prop_map(|(node, lost, index)| Change::Recover {
            node, client: USER, lost: [lost].into(), after: LogPosition { term: 1, index }
        }),
        1 => any::<u8>().prop_map(|byte| Change::SetDocumentsSecret(DocumentsSecret([byte; 32]))),
    ]
}
