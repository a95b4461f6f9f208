//! Access to running guests: tunnels to their ports and screens, logins, and live changes.

use std::num::NonZeroU16;

use axum::extract::{Request, State};
use axum::response::Response;
use blixard_api::{AdjustedView, Fault, LogIn, LoginView};
use blixard_core::{ClientRole, DataAccess, VmId, VmName};
use blixard_hypervisor::{GuestError, TunnelEnd};
use blixard_images::container;

use crate::api::faults::VmFault;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext};
use crate::api::messages::response::Json;
use crate::api::services::forward::ById;
use crate::api::services::outage::Source;
use crate::api::services::vm_lookup;
use crate::api::state::Server;
use crate::api::state::tunnels::{accepted, require_tunnel};
use blixard_agent::login_authority;
use blixard_runtime::{clock, tasks};

/// Lifetime of a certificate. It is used at once, but the clock of a guest may be hours ahead.
const CERTIFICATE_MS: u64 = 24 * 60 * 60 * 1000;

#[derive(schemars::JsonSchema, serde::Deserialize)]
pub(crate) struct PortQuery {
    /// TCP port of the guest.
    port: NonZeroU16,
    /// True if the port is meant for a login. The VM of a container then takes the port of its own ssh server.
    #[serde(default)]
    login: bool,
}

pub(crate) async fn port(
    State(server): State<Server>,
    ById(vm): ById<VmId>,
    Query(query): Query<PortQuery>,
    request: Request,
) -> Result<Response, Fault> {
    let port = if query.login && runs_container(&server, vm) {
        container::SSH_PORT
    } else {
        query.port.get()
    };
    tunnel(&server, vm, TunnelEnd::Port(port), request).await
}

fn runs_container(server: &Server, vm: VmId) -> bool {
    server.inner.raft.read(|state| {
        let image = state
            .vms
            .get(&vm)
            .and_then(|vm| state.images.get(&vm.image()));
        image.is_some_and(|image| image.manifest.is_container())
    })
}

pub(crate) async fn screen(
    State(server): State<Server>,
    context: RequestContext,
    ById(vm): ById<VmId>,
    request: Request,
) -> Result<Response, Fault> {
    let response = tunnel(&server, vm, TunnelEnd::Screen, request).await?;
    server.record_access_to(context.caller.0, vm, DataAccess::Screen);
    Ok(response)
}

async fn tunnel(
    server: &Server,
    vm: VmId,
    end: TunnelEnd,
    request: Request,
) -> Result<Response, Fault> {
    require_tunnel(&request)?;
    let slot = server.inner.tunnels.slot()?;
    let agent = server.inner.agent.clone();
    let guest = server
        .inner
        .tunnels
        .connect(&agent, vm, end)
        .await
        .map_err(|error| fault(server, vm, error))?;
    let client = hyper::upgrade::on(request);
    tasks::spawn(async move {
        if let Err(error) = slot.serve(client, guest, agent, vm).await {
            tracing::debug!(%vm, %error, "a tunnel failed");
        }
    });
    Ok(accepted())
}

pub(crate) async fn adjust(
    State(server): State<Server>,
    ById(vm): ById<VmId>,
) -> Result<Json<AdjustedView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    server
        .inner
        .agent
        .adjust(vm)
        .await
        .map_err(|error| fault(&server, vm, error))?;
    Ok(Json(AdjustedView {
        not_resized: server
            .inner
            .agent
            .grow(vm)
            .await
            .err()
            .map(|error| error.to_string()),
    }))
}

/// Converts the error of a guest, and names its VM.
pub(crate) fn fault(server: &Server, id: VmId, error: GuestError) -> Fault {
    let vm = server.inner.raft.read(|state| match state.vms.get(&id) {
        Some(vm) => vm.name.to_string(),
        None => id.to_string(),
    });
    Fault::from(match error {
        GuestError::NotRunning => VmFault::NotRunning { vm },
        GuestError::NeedsRestart(reason) => VmFault::NeedsRestart { vm, reason },
        other => VmFault::GuestFailed {
            vm,
            reason: other.to_string(),
        },
    })
}

pub(crate) async fn log_in(
    State(server): State<Server>,
    Path(name): Path<VmName>,
    Body(context, request): Body<LogIn>,
) -> Result<(Source, Json<LoginView>), Fault> {
    let key = request
        .key
        .parse()
        .map_err(|error| Fault::invalid_field("key", format!("key: {error}")))?;
    let (source, vm) = vm_lookup::find(&server, &name).await?;
    let client = context.caller.0;
    let raft = &server.inner.raft;
    let Some(login) = raft.read(|state| login_authority::trusted(state, &vm)) else {
        return Err(VmFault::NoLogin(name).into());
    };
    let mut nonce = [0; 32];
    getrandom::fill(&mut nonce).map_err(anyhow::Error::from)?;
    server.record_access(client, DataAccess::Login(name));
    let holder = format!("blixard client {client}");
    let latest = clock::now().plus_ms(CERTIFICATE_MS);
    // A certificate must not outlast the role for which it was issued.
    let end_of_role =
        raft.read(|state| state.end_of_role(client, ClientRole::Operator, vm.name.project()));
    let end = end_of_role.unwrap_or(latest).min(latest);
    let certificate = login_authority::key(login, vm.id).certificate(key, &holder, end, nonce);
    Ok((source, Json(LoginView { certificate })))
}
