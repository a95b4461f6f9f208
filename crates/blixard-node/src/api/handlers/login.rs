//! Requests that rotate the secret for logins to guests.

use axum::extract::State;
use blixard_api::{Fault, ReportLogin, RotationView, UnfinishedLoginView};
use blixard_core::{Change, LoginSecret};

use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, RequestContext};
use crate::api::messages::response::Json;
use crate::api::state::Server;
use blixard_agent::login_authority;

pub(crate) async fn show(
    State(server): State<Server>,
    access: Access,
) -> Result<Json<RotationView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let (first, current, guests) = server.inner.raft.read(|state| {
        let guests = state
            .vms_with_earlier_login()
            .filter(|vm| access.lists(vm.name.project()))
            .map(|vm| (vm.id, vm.name.clone(), state.trusted_login(vm.id)));
        (
            state.first_login(),
            state.current_login(),
            guests.collect::<Vec<_>>(),
        )
    });

    let mut view = RotationView::default();
    view.generation = current.map_or(0, |current| current.number);
    for (id, name, trusted) in guests {
        let (Some(trusted), Some(current)) = (trusted, current) else {
            continue;
        };
        let trusted_line = login_authority::line(trusted, id);
        let current_line = login_authority::line(current, id);
        let mut guest = UnfinishedLoginView::new(id, name, trusted_line, current_line);
        guest.first = first.map(|first| login_authority::line(first, id));
        view.unfinished.push(guest);
        // Deriving the keys of thousands of VMs takes seconds.
        tokio::task::yield_now().await;
    }
    Ok(Json(view))
}

pub(crate) async fn rotate(
    State(server): State<Server>,
    access: Access,
    context: RequestContext,
) -> Result<Json<RotationView>, Fault> {
    let mut secret = [0; 32];
    getrandom::fill(&mut secret).map_err(anyhow::Error::from)?;
    server
        .change(context, Change::RotateLogins(LoginSecret(secret)))
        .await?;
    show(State(server), access).await
}

pub(crate) async fn report(
    State(server): State<Server>,
    Body(context, report): Body<ReportLogin>,
) -> Result<Json<()>, Fault> {
    let ReportLogin {
        id,
        generation,
        is_exclusive,
        ..
    } = report;
    server
        .change(
            context,
            Change::ReportLogin {
                id,
                generation,
                is_exclusive,
            },
        )
        .await?;
    // The next login through this node must already be signed with the current secret.
    server.read_barrier(Freshness::default()).await?;
    Ok(Json(()))
}
