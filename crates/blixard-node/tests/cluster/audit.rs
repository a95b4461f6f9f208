//! The audit trail of requests and their clients, read from any node.

use std::time::Duration;

use blixard_core::{AuditOperation, ClientRole, DocumentName, NodeId};
use blixard_node::api::{
    AuditView, CreateDocumentShare, CreateToken, FaultKind, GrantClient, PublishImage, SetLimits,
    TransferOrder,
};
use futures::{StreamExt, pin_mut};

use crate::bench::{Bench, TIMEOUT, client, fault, import, kernel, until, vm};

fn summary(entry: &AuditView) -> (Option<&str>, AuditOperation, bool) {
    (
        entry.client_name.as_deref(),
        entry.deed,
        entry.rejection.is_none(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_trail_has_every_write_on_every_node() {
    let bench = Bench::new();
    let (_, nodes, admin) = bench.cluster(2, &[], 1).await;
    let me = admin.clients().await.unwrap()[0].name.clone();
    let friend = bench.user("friend").client_key().unwrap().id();
    admin
        .grant_client(
            friend,
            &GrantClient {
                role: ClientRole::Operator,
                name: Some("olga".into()),
            },
        )
        .await
        .unwrap();
    let operator = client(&bench.user("friend"), nodes[1].registry()).await;

    // The trail is watched at one node, while the requests go through the other.
    let watched = operator.watch_audit(1).await.unwrap();
    pin_mut!(watched);
    let mut next = async || {
        tokio::time::timeout(TIMEOUT, watched.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap()
    };
    let first = next().await;
    assert_eq!(
        summary(&first),
        (Some(me.as_str()), AuditOperation::GrantClient, true),
        "{first:?}"
    );
    assert!(first.object.contains(&friend.to_string()) && first.client.is_some());

    let created = admin
        .create_token(&CreateToken {
            ttl_ms: None,
            uses: None,
        })
        .await
        .unwrap();
    assert_eq!(
        next().await.object,
        format!("{} uses=any ttl=unlimited", created.token.id)
    );
    import(&admin, "tiny", kernel(1, 4096)).await;
    assert_eq!(
        summary(&next().await),
        (Some(me.as_str()), AuditOperation::AddImage, true)
    );
    let mut request = vm("web", "tiny");
    request.seed.user_data = Some("password: hunter2".into());
    request.start = false;
    operator.create_vm(&request).await.unwrap();
    assert_eq!(
        summary(&next().await),
        (Some("olga"), AuditOperation::CreateVm, true)
    );
    assert_eq!(
        fault(operator.create_vm(&request).await).0,
        FaultKind::Conflict
    );
    let rejected = next().await;
    assert_eq!(
        summary(&rejected),
        (Some("olga"), AuditOperation::CreateVm, false)
    );
    assert_eq!(
        rejected.rejection.as_deref(),
        Some("a vm named web exists already")
    );
    // Forbidden requests are not recorded, so clients without the right to write cannot push other entries out of the
    // trail.
    assert_eq!(
        fault(operator.create_token(&CreateToken::default()).await).0,
        FaultKind::Forbidden
    );
    operator.delete_vm(&request.name).await.unwrap();
    assert_eq!(
        summary(&next().await),
        (Some("olga"), AuditOperation::DeleteVm, true)
    );

    let here = admin.audit(1000).await.unwrap();
    let there = operator.audit(1000).await.unwrap();
    assert_eq!(here, there);
    let numbers: Vec<u64> = here.iter().map(|entry| entry.number).collect();
    assert_eq!(numbers, (1..=here.len() as u64).collect::<Vec<_>>());
    assert_eq!(
        summary(&here[0]),
        (None, AuditOperation::FoundCluster, true)
    );
    assert_eq!(
        here.iter()
            .filter(|entry| entry.deed == AuditOperation::AdmitNode)
            .count(),
        1
    );
    assert_eq!(operator.audit(2).await.unwrap(), here[here.len() - 2..]);
    let all = format!("{here:?}");
    let secret = created
        .ticket
        .parse::<blixard_node::transport::Ticket>()
        .unwrap()
        .secret
        .unwrap();
    assert!(
        !all.contains("hunter2") && !all.contains(&secret.hash().to_string()),
        "{all}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_concern_one_node_are_in_the_audit_trail_of_all() {
    let bench = Bench::new();
    let (_, nodes, admin) = bench.cluster(2, &[("cluster.copies", "1")], 1).await;
    let me = admin.clients().await.unwrap()[0].name.clone();
    let big = import(&admin, "big", kernel(1, 8 << 20)).await.name;
    let second = Some(NodeId(2));
    // The fetch on the other node is slow, so that there is time for the other requests.
    let limits = SetLimits {
        down_bytes_per_s: Some(128 << 10),
        ..SetLimits::default()
    };
    admin.set_limits(second, &limits).await.unwrap();
    admin
        .fetch_image(&big, second, Some(Duration::from_secs(3600)))
        .await
        .unwrap();
    until("the transfer to start", async || {
        admin
            .transfers()
            .await
            .unwrap()
            .iter()
            .any(|view| !view.transfers.is_empty())
    })
    .await;
    for order in [
        TransferOrder::Pause,
        TransferOrder::Resume,
        TransferOrder::Cancel,
    ] {
        admin.order_transfer(&big, second, order).await.unwrap();
    }
    admin.pin(&big, None, true).await.unwrap();
    admin.pin(&big, None, false).await.unwrap();
    admin
        .publish_image(&big, &PublishImage { note: None })
        .await
        .unwrap();
    let catalog = DocumentName::catalog();
    let request = CreateDocumentShare {
        write: false,
        ttl_ms: None,
    };
    let share = admin
        .share_document(&catalog, request)
        .await
        .unwrap()
        .share
        .id;
    admin.stop_document_share(&catalog, share).await.unwrap();
    admin.withdraw_image(&big).await.unwrap();
    // A rejected request must not appear in the trail.
    assert_eq!(
        fault(admin.order_transfer(&big, None, TransferOrder::Pause).await).0,
        FaultKind::NotFound
    );

    let at_second = bench.client(&nodes[1]).await;
    let mut reported = Vec::new();
    until("all requests to be in the audit trail", async || {
        let trail = at_second.audit(1000).await.unwrap();
        reported = trail
            .into_iter()
            .skip_while(|entry| entry.deed != AuditOperation::LimitTransfers)
            .collect();
        reported
            .iter()
            .filter(|entry| entry.deed.is_of_one_node())
            .count()
            == 11
    })
    .await;
    let of = |operation: AuditOperation| {
        let found: Vec<_> = reported
            .iter()
            .filter(|entry| entry.deed == operation)
            .collect();
        assert_eq!(found.len(), 1, "{operation}: {reported:?}");
        assert_eq!(summary(found[0]), (Some(me.as_str()), operation, true));
        found[0].object.clone()
    };
    assert_eq!(
        of(AuditOperation::LimitTransfers),
        "node=2 up=none down=131072B/s"
    );
    assert_eq!(
        of(AuditOperation::FetchImage),
        "big node=2 deadline=3600000ms"
    );
    for operation in [
        AuditOperation::PauseTransfer,
        AuditOperation::ResumeTransfer,
        AuditOperation::CancelTransfer,
    ] {
        assert_eq!(of(operation), "big node=2");
    }
    assert_eq!(
        (
            of(AuditOperation::PublishImage),
            of(AuditOperation::WithdrawImage)
        ),
        ("big".to_owned(), "big".to_owned())
    );
    assert_eq!(
        of(AuditOperation::ShareDocument),
        format!("catalog read {share}")
    );
    assert_eq!(
        of(AuditOperation::UnshareDocument),
        format!("catalog {share}")
    );
    assert_eq!(
        (of(AuditOperation::PinImage), of(AuditOperation::UnpinImage)),
        ("big node=1".to_owned(), "big node=1".to_owned())
    );
}
