//! Requests about events.

use axum::extract::State;
use axum::response::Response;
use blixard_core::{Event, EventKind, NodeId, ProjectName, State as ClusterState, VmName};
use blixard_runtime::tasks;
use bytes::Bytes;
use serde::Deserialize;
use tokio::sync::mpsc;

use crate::api::messages::access::Access;
use crate::api::messages::request::{Freshness, Query};
use crate::api::messages::response::{Json, streamed};
use crate::api::state::Server;
use blixard_api::{EventView, FailoverEventView, Fault};

/// Most lines that wait for a slow reader.
const LINES_WAITING_MAX: usize = 64;

/// Selects events.
#[derive(Debug, Clone, schemars::JsonSchema, Deserialize)]
pub(crate) struct EventQuery {
    /// Only events with a higher number than this.
    #[serde(default)]
    after: u64,
    /// Only the latest events, as many as given.
    last: Option<usize>,
    /// Only events about this vm.
    vm: Option<VmName>,
    /// Only events about this node.
    node: Option<NodeId>,
    /// True to read from the queried node without asking the leader. The response may be out of date.
    #[serde(default)]
    stale: bool,
}

impl EventQuery {
    fn selects(&self, event: &Event) -> bool {
        event.number > self.after
            && self
                .vm
                .as_ref()
                .is_none_or(|vm| event.what.vm() == Some(vm))
            && self.node.is_none_or(|node| event.what.node() == Some(node))
    }

    /// Continues after the event with this number. `last` applies only to the first batch of a stream: in later batches
    /// it would drop events whenever many happen at once.
    fn continue_after(&mut self, number: u64) {
        self.after = self.after.max(number);
        self.last = None;
    }
}

fn view(state: &ClusterState, event: &Event) -> EventView {
    let by = crate::api::services::operation_view::name_of_actor(state, event.by);
    let text = event.what.text();
    EventView {
        number: event.number,
        at: event.at,
        kind: event.what.name().to_owned(),
        vm: event.what.vm().cloned(),
        image: event.what.image().cloned(),
        node: event.what.node(),
        by,
        text: text.to_string(),
        parts: text.mentions_host().then_some(text),
        failover: FailoverEventView::of(&event.what),
    }
}

/// Returns true if a caller sees an event. `is_named` is true if its request has named the VM.
fn is_visible(state: &ClusterState, access: &Access, event: &Event, is_named: bool) -> bool {
    let name = match &event.what {
        EventKind::Storage(event) => Some(event.of.as_str()),
        other => other.vm().map(VmName::as_str),
    };
    if let Some(name) = name {
        return is_named || access.lists(ProjectName::of_name(name));
    }
    if let Some(image) = event.what.image().and_then(|name| state.image_named(name)) {
        // An earlier image of this name may have belonged to another project.
        return access.sees_image(state, image.id)
            && (access.is_cluster_wide() || *access.name_of_image(state, image) == image.name)
            && (access.is_cluster_wide() || event.at >= image.added_at);
    }
    // A client of a project also sees nodes come and go, because these events explain what happens to its VMs.
    access.is_cluster_wide()
        || matches!(
            event.what,
            EventKind::NodeJoined { .. }
                | EventKind::NodeRemoved { .. }
                | EventKind::NodeLost { .. }
                | EventKind::NodeBack { .. }
        )
}

/// Returns the selected events that a caller sees, oldest first.
fn find(state: &ClusterState, query: &EventQuery, access: &Access) -> Vec<EventView> {
    let found = state.history.events.iter().filter(|event| {
        query.selects(event) && is_visible(state, access, event, query.vm.is_some())
    });
    let mut found: Vec<&Event> = found.rev().take(query.last.unwrap_or(usize::MAX)).collect();
    found.reverse();
    found.into_iter().map(|event| view(state, event)).collect()
}

pub(crate) async fn list(
    State(server): State<Server>,
    access: Access,
    Query(mut query): Query<EventQuery>,
) -> Result<Json<Vec<EventView>>, Fault> {
    query.vm = query.vm.map(|name| access.vm(&name)).transpose()?;
    server
        .read_barrier(Freshness { stale: query.stale })
        .await?;
    Ok(Json(
        server.inner.raft.read(|state| find(state, &query, &access)),
    ))
}

/// Returns an event that reports how many events the reader has missed because they are no longer stored, if any.
fn missed(state: &ClusterState, after: u64) -> Option<EventView> {
    let oldest = state.history.events.front()?;
    // The caller may send any number, including the largest.
    let missed = oldest
        .number
        .saturating_sub(1)
        .checked_sub(after)
        .filter(|missed| *missed > 0)?;
    Some(EventView {
        number: oldest.number - 1,
        at: oldest.at,
        kind: "events missed".to_owned(),
        vm: None,
        image: None,
        node: None,
        by: "nobody".to_owned(),
        text: format!("{missed} earlier events are no longer stored"),
        parts: None,
        failover: None,
    })
}

/// Streams one JSON line per selected event after `after`, including new ones, until the reader disconnects.
pub(crate) async fn watch(
    State(server): State<Server>,
    access: Access,
    Query(mut query): Query<EventQuery>,
) -> Result<Response, Fault> {
    query.vm = query.vm.map(|name| access.vm(&name)).transpose()?;
    server
        .read_barrier(Freshness { stale: query.stale })
        .await?;
    let (send, lines) = mpsc::channel::<std::io::Result<Bytes>>(LINES_WAITING_MAX);
    tasks::spawn(async move {
        let mut applied = server.inner.raft.watch();
        loop {
            applied.notice();
            let (count, missed, found) = server.inner.raft.read(|state| {
                let missed = missed(state, query.after);
                (state.history.count, missed, find(state, &query, &access))
            });
            query.continue_after(count);
            for event in missed.into_iter().chain(found) {
                let Ok(mut line) = serde_json::to_vec(&event) else {
                    return;
                };
                line.push(b'\n');
                if send.send(Ok(line.into())).await.is_err() {
                    return;
                }
            }
            tokio::select! {
                () = applied.changed() => {}
                () = send.closed() => return,
            }
        }
    });
    Ok(streamed(lines, "application/x-ndjson"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::VecDeque;

    use blixard_core::{ClientRole, Rights, RoleGrant, UnixMs};

    use super::*;

    fn state_with_events() -> ClusterState {
        let event = |number: u64| {
            let node = NodeId(number % 3);
            let what = match number % 2 {
                0 => EventKind::NodeLost { node },
                _ => EventKind::VmPlaced {
                    vm: format!("vm-{}", number % 4).parse().unwrap(),
                    node,
                },
            };
            Event {
                number,
                at: UnixMs(number),
                by: blixard_core::Actor::Node(NodeId(1)),
                what,
            }
        };
        let mut state = ClusterState::default();
        state.history.events = (101..=200).map(event).collect::<VecDeque<_>>();
        state.history.count = 200;
        state
    }

    fn numbers(query: &EventQuery) -> Vec<u64> {
        let rights = Rights::of(&[RoleGrant::new(ClientRole::Viewer, None, None)], UnixMs(0));
        let access = Access::new(&http::HeaderMap::new(), rights, ClientRole::Viewer).unwrap();
        find(&state_with_events(), query, &access)
            .iter()
            .map(|event| event.number)
            .collect()
    }

    #[test]
    fn a_query_selects_events() {
        let all = EventQuery {
            after: 0,
            last: None,
            vm: None,
            node: None,
            stale: false,
        };
        assert_eq!(numbers(&all).len(), 100);
        assert_eq!(
            numbers(&EventQuery {
                last: Some(3),
                ..all.clone()
            }),
            [198, 199, 200]
        );
        assert_eq!(
            numbers(&EventQuery {
                after: 198,
                ..all.clone()
            }),
            [199, 200]
        );
        let vm = EventQuery {
            vm: Some("vm-3".parse().unwrap()),
            after: 190,
            ..all.clone()
        };
        assert_eq!(numbers(&vm), [191, 195, 199]);
        assert_eq!(
            numbers(&EventQuery {
                node: Some(NodeId(2)),
                last: Some(2),
                ..all
            }),
            [197, 200]
        );
    }

    #[test]
    fn a_stream_that_begins_with_the_last_event_has_all_later_ones() {
        let mut query = EventQuery {
            after: 0,
            last: Some(1),
            vm: None,
            node: None,
            stale: false,
        };
        assert_eq!(numbers(&query), [200]);
        query.continue_after(197);
        assert_eq!(numbers(&query), [198, 199, 200]);
    }

    #[test]
    fn events_that_are_no_longer_stored_are_reported() {
        let state = state_with_events();
        assert!(
            missed(&state, 50)
                .unwrap()
                .text
                .starts_with("50 earlier events")
        );
        assert_eq!(missed(&state, 50).unwrap().number, 100);
        assert_eq!(missed(&state, 100), None);
        assert_eq!(missed(&state, 500), None);
        assert_eq!(missed(&state, u64::MAX), None);
        assert_eq!(missed(&ClusterState::default(), 0), None);
    }
}
