//! Requests for the serial consoles of VMs. `open_consoles.rs` keeps them open when a client loses its connection.

use axum::extract::{Request as AxumRequest, State};
use axum::response::{IntoResponse, Response};
use blixard_core::{DataAccess, RequestId, VmId};
use blixard_hypervisor::ConsoleError;
use blixard_runtime::tasks;
use http::{StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;

use crate::api::messages::request::{Query, RequestContext};
use crate::api::services::forward::ById;
use crate::api::state::Server;
use crate::api::state::open_consoles::ClientStream;
use blixard_api::console::{ConsolePosition, ConsoleQuery};
use blixard_api::headers::CONSOLE_UPGRADE;
use blixard_api::{Fault, FaultKind};

/// Opens a console of a vm on this node, or resumes it.
pub(crate) async fn show(
    State(server): State<Server>,
    context: RequestContext,
    ById(vm): ById<VmId>,
    Query(query): Query<ConsoleQuery>,
    request: AxumRequest,
) -> Result<Response, Fault> {
    check_upgrade(&request)?;
    let consoles = &server.inner.consoles;
    let mut id = query.console.unwrap_or(RequestId([0; 16]));
    if query.console.is_none() {
        getrandom::fill(&mut id.0).map_err(|error| Fault::new(FaultKind::Internal, error))?;
    }
    let key = (vm, context.caller.0, id);
    if query.shown.is_none() {
        let guest = server.inner.agent.console(vm).await.map_err(|error| match error {
            ConsoleError::Unknown { .. } | ConsoleError::NotRunning => Fault::new(
                FaultKind::Conflict,
                "the vm does not run, so it has no console: `blixard vm logs` shows what it printed",
            ),
            ConsoleError::Connect(_) => Fault::from(anyhow::Error::from(error)),
        })?;
        let open = || {
            guest.set_nonblocking(true)?;
            UnixStream::from_std(guest)
        };
        consoles.keep_open(
            key,
            open().map_err(|error| Fault::new(FaultKind::Internal, error))?,
        );
        server.record_access_to(context.caller.0, vm, DataAccess::Console);
    }
    let stream_sender = consoles.attach(key, query.shown.unwrap_or(0)).await;
    let (position, stream_sender) = stream_sender.ok_or_else(|| {
        Fault::new(
            FaultKind::Conflict,
            "the console has ended: open another one",
        )
    })?;
    Ok(upgrade(request, position, async move |client| {
        // Fails if another connection has replaced this one in the meantime.
        let _ = stream_sender.send(client);
    }))
}

fn check_upgrade(request: &AxumRequest) -> Result<(), Fault> {
    let is_upgrade = request
        .headers()
        .get(header::UPGRADE)
        .is_some_and(|value| value == CONSOLE_UPGRADE);
    let fault = || {
        Fault::bad_request(format!(
            "a request for a console needs the header `Upgrade: {CONSOLE_UPGRADE}`"
        ))
    };
    is_upgrade.then_some(()).ok_or_else(fault)
}

/// Responds that the connection carries a console, and passes its stream to `show`.
fn upgrade<F: Future<Output = ()> + Send>(
    request: AxumRequest,
    position: ConsolePosition,
    show: impl FnOnce(ClientStream) -> F + Send + 'static,
) -> Response {
    tasks::spawn(async move {
        match hyper::upgrade::on(request).await {
            Ok(client) => show(TokioIo::new(client)).await,
            Err(error) => tracing::debug!(%error, "opening a console failed"),
        }
    });
    let headers = [
        (header::CONNECTION, "upgrade"),
        (header::UPGRADE, CONSOLE_UPGRADE),
    ];
    (StatusCode::SWITCHING_PROTOCOLS, headers, position.headers()).into_response()
}
