//! Requests about the recipients of notifications.

use axum::extract::State;
use blixard_api::{Fault, RecipientView};
use blixard_core::{Change, Recipient, RecipientName, Rejection};

use crate::api::faults::NotificationFault;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, RequestContext};
use crate::api::messages::response::Json;
use crate::api::state::Server;
use blixard_telemetry::notify::{Destination, TestOutcome};

/// Lists the recipients. The leader answers, because only it knows why deliveries fail.
pub(crate) async fn list(State(server): State<Server>) -> Result<Json<Vec<RecipientView>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let notifications = server.inner.raft.read(|state| state.notifications.clone());
    let view = |(name, (recipient, _)): (&RecipientName, &(Recipient, u64))| {
        let destination = Destination::parse(recipient).ok();
        RecipientView {
            name: name.clone(),
            kind: recipient.kind,
            format: destination
                .as_ref()
                .and_then(Destination::format)
                .map(str::to_owned),
            address: destination
                .map(|destination| destination.addresses().join(", "))
                .unwrap_or_default(),
            topics: recipient.topics.clone(),
            waiting: notifications.waiting_for(name).count(),
            failure: server.inner.notifier.failure(name),
        }
    };
    Ok(Json(notifications.recipients.iter().map(view).collect()))
}

pub(crate) async fn add(
    State(server): State<Server>,
    Path(name): Path<RecipientName>,
    Body(context, recipient): Body<Recipient>,
) -> Result<Json<()>, Fault> {
    Destination::parse(&recipient).map_err(|error| Fault::bad_request(format!("{error:#}")))?;
    server
        .change(context, Change::AddRecipient { name, recipient })
        .await?;
    Ok(Json(()))
}

pub(crate) async fn remove(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<RecipientName>,
) -> Result<Json<()>, Fault> {
    server
        .change(context, Change::RemoveRecipient(name))
        .await?;
    Ok(Json(()))
}

/// Sends a test message from the leader, which also sends the notifications. If the recipient's server is slow, the
/// response says that the test continues. A repeated request then waits for the same message instead of sending
/// another.
pub(crate) async fn test(
    State(server): State<Server>,
    Path(name): Path<RecipientName>,
) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let recipient = server
        .inner
        .raft
        .read(|state| state.notifications.recipients.get(&name).cloned());
    let (recipient, _) = recipient.ok_or_else(|| Rejection::UnknownRecipient(name.clone()))?;

    let node = server.inner.me;
    let outcome = server.inner.notifier.test(&name, &recipient).await;
    match outcome.unwrap_or_else(|error| TestOutcome::Failed(format!("{error:#}"))) {
        TestOutcome::Accepted => Ok(Json(())),
        TestOutcome::Failed(reason) => Err(Fault::from(NotificationFault::TestFailed {
            node,
            recipient: name,
            reason,
        })),
        TestOutcome::Running => Err(Fault::from(NotificationFault::TestContinues {
            node,
            recipient: name,
        })),
    }
}
