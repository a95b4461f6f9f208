//! Requests for the serial consoles of VMs. `open_consoles.rs` keeps them open when a client loses its connection.

use axum::extract::{Request as AxumRequest, State};
use axum::response::{IntoResponse, Response};
use blixard_core::{DataAccess, RequestId, VmId};
use blixard_hypervisor::ConsoleError;
use blixard_runtime::tasks;
use http::{StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;

use crate::api::faults::VmFault;
use crate::api::messages::request::{Query, RequestContext};
use crate::api::services::forward::ById;
use crate::api::state::Server;
use crate::api::state::open_consoles::ClientStream;
use blixard_api::Fault;
use blixard_api::console::{ConsolePosition, ConsoleQuery};
use blixard_api::headers::CONSOLE_UPGRADE;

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
        getrandom::fill(&mut id.0).map_err(anyhow::Error::from)?;
    }
    let key = (vm, context.caller.0, id);
    // Only a client that resumes a console sends `shown`. Any other request opens a new connection to the guest.
    if query.shown.is_none() {
        let guest = match server.inner.agent.console(vm).await {
            Ok(guest) => guest,
            Err(ConsoleError::Unknown { .. } | ConsoleError::NotRunning) => {
                return Err(VmFault::NotRunningForConsole.into());
            }
            Err(error @ ConsoleError::Connect(_)) => return Err(anyhow::Error::from(error).into()),
        };
        guest.set_nonblocking(true).map_err(anyhow::Error::from)?;
        let guest = UnixStream::from_std(guest).map_err(anyhow::Error::from)?;
        consoles.keep_open(key, guest);
        server.record_access_to(context.caller.0, vm, DataAccess::Console);
    }
    let stream_sender = consoles.attach(key, query.shown.unwrap_or(0)).await;
    let (position, stream_sender) = stream_sender.ok_or(VmFault::ConsoleHasEnded)?;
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
    if !is_upgrade {
        let problem =
            format!("a request for a console needs the header `Upgrade: {CONSOLE_UPGRADE}`");
        return Err(Fault::bad_request(problem));
    }
    Ok(())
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
