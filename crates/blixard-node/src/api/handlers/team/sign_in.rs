//! Logins by single sign-on: over `blixard/login/1` for a key, and at the dashboard for a browser.
//!
//! The node runs each OIDC flow itself. The token of a device flow has no nonce, so a client that brought such a token
//! could not prove that the token was made for the client's key. Any peer may send these requests, so they are limited
//! in size, duration and number.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, Request, State};
use axum::response::{IntoResponse, Redirect, Response};
use blixard_api::{ClientView, Fault, SignInLine, SignInRequest};
use blixard_core::EndpointId;
use blixard_oidc::{CodeFlow, TOKEN_BYTES_MAX};
use blixard_runtime::tasks;
use blixard_transport::http::{Caller, serve_stream};
use blixard_transport::{Connection, Handler};
use bytes::Bytes;
use futures::FutureExt;
use http::header::{COOKIE, HOST, SET_COOKIE};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use crate::api::faults::{self, TeamFault};
use crate::api::messages::body::Body;
use crate::api::messages::response::{Json, streamed};
use crate::api::services::sign_in::{device_party, relying_party};
use crate::api::state::Server;
use crate::dashboard::Dashboard;

/// Most logins of one kind that a node runs at once. Device flows, CI jobs and browsers each have their own limit, so
/// users who never confirm their codes do not block the other two kinds.
const LOGINS_MAX: usize = 64;
/// Time in which a peer has to begin its request, and to read the last line.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest life of a connection. A device flow ends sooner.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// Interval of the lines that show a client that the node still waits.
const WAITING_LINE_EVERY: Duration = Duration::from_secs(5);
/// Cookie with the secret of a code flow. With the prefix, no other host of the domain can set it.
const FLOW_COOKIE: &str = "__Host-blixard-login";
/// Time that a browser gets to sign in.
const FLOW_S_MAX: u32 = 600;

/// Logins that a node runs.
#[derive(Clone)]
struct Running(Arc<Semaphore>);

impl Running {
    fn new() -> Self {
        Self(Arc::new(Semaphore::new(LOGINS_MAX)))
    }

    fn begin(&self) -> Result<OwnedSemaphorePermit, Fault> {
        let permit = self.0.clone().try_acquire_owned();
        permit.map_err(|_| TeamFault::LoginLimitReached.into())
    }
}

/// Returns the handler of `blixard/login/1`.
pub(crate) fn handler(server: &Server) -> Handler {
    let app = axum::Router::new()
        .route("/login", axum::routing::post(sign_in_key))
        .layer(DefaultBodyLimit::max(2 * TOKEN_BYTES_MAX))
        .with_state((server.clone(), Running::new(), Running::new()));
    blixard_transport::handler(move |connection| serve(connection, app.clone()))
}

/// Serves the one request of a connection.
async fn serve(connection: Connection, app: axum::Router) {
    let caller = Caller(EndpointId(*connection.remote_id().as_bytes()));
    let Ok(Ok((send, recv))) = timeout(PEER_TIMEOUT, connection.accept_bi()).await else {
        return;
    };
    let served = serve_stream(tokio::io::join(recv, send), caller, app);
    tokio::select! {
        _ = timeout(CONNECTION_TIMEOUT, served) => {}
        _ = connection.closed() => {}
    }
    // Lets the client close the connection. If this node closed it first, the last line of the response could be lost.
    let _ = timeout(PEER_TIMEOUT, connection.closed()).await;
}

type Lines = mpsc::Sender<std::io::Result<Bytes>>;

async fn send_line(lines: &Lines, line: &SignInLine) {
    let text = serde_json::to_string(line).expect("plain data always encodes into memory");
    // The task ends when the client has left.
    let _ = lines.send(Ok(format!("{text}\n").into())).await;
}

async fn sign_in_key(
    State((server, users, jobs)): State<(Server, Running, Running)>,
    Body(context, request): Body<SignInRequest>,
) -> Result<Response, Fault> {
    let key = context.caller.0;
    let permit = if request.token.is_some() { jobs } else { users }.begin()?;
    let (lines, response) = mpsc::channel(1);
    tasks::spawn(async move {
        let _permit = permit;
        let signed_in = async {
            match &request.token {
                Some(token) => server.sign_in_job(key, token).await,
                None => confirm_device(&server, key, &lines).await,
            }
        };
        let waiting = async {
            while !lines.is_closed() {
                tokio::time::sleep(WAITING_LINE_EVERY).await;
                send_line(&lines, &SignInLine::default()).await;
            }
        };
        let mut last = SignInLine::default();
        tokio::select! {
            result = signed_in => match result {
                Ok(client) => last.client = Some(client),
                Err(fault) => last.fault = Some(fault),
            },
            () = waiting => {}
            () = lines.closed() => {}
        }
        send_line(&lines, &last).await;
    });
    Ok(streamed(response, "application/x-ndjson"))
}

async fn confirm_device(
    server: &Server,
    key: EndpointId,
    lines: &Lines,
) -> Result<ClientView, Fault> {
    let provider = server.identity_provider().await?;
    let party = device_party(&provider).await?;
    let code = party
        .begin_device_flow(&random_key()?.to_string())
        .await
        .map_err(faults::team::of_device_client)?;

    let mut prompt = SignInLine::default();
    let url = code.verification_uri_complete.as_ref();
    prompt.url = Some(url.unwrap_or(&code.verification_uri).clone());
    prompt.code = Some(code.user_code.clone());
    send_line(lines, &prompt).await;

    let claims = party
        .await_device(&code)
        .await
        .map_err(faults::team::of_login)?;
    server.grant_by_rules(key, &claims, None).await
}

/// Returns the function that answers a browser's requests below `/login`.
pub(crate) fn pages(server: &Server, dashboard: &Dashboard) -> blixard_ui::SignOnPages {
    let browsers = Browsers {
        server: server.clone(),
        dashboard: dashboard.clone(),
        running: Running::new(),
    };
    Arc::new(move |request| browsers.clone().answer(request).boxed())
}

#[derive(Clone)]
struct Browsers {
    server: Server,
    dashboard: Dashboard,
    running: Running,
}

fn flow_cookie(secret: &str, age_s: u32) -> [(http::HeaderName, String); 1] {
    // `SameSite=Lax`, because the browser returns from the provider's site, and would not send a `Strict` cookie then.
    let attributes = format!("Path=/; Max-Age={age_s}; Secure; HttpOnly; SameSite=Lax");
    [(SET_COOKIE, format!("{FLOW_COOKIE}={secret}; {attributes}"))]
}

fn random_key() -> Result<EndpointId, Fault> {
    let mut key = EndpointId([0; 32]);
    getrandom::fill(&mut key.0).map_err(anyhow::Error::from)?;
    Ok(key)
}

impl Browsers {
    async fn answer(self, request: Request) -> Response {
        let (parts, _) = request.into_parts();
        let answer = match parts.uri.path() {
            "/login" => self.begin(&parts).await,
            "/login/callback" => self.finish(&parts).await,
            _ => {
                let raft = &self.server.inner.raft;
                let is_offered = raft.read(|state| state.teams.provider.is_some());
                Ok(Json(serde_json::json!({ "is_offered": is_offered })).into_response())
            }
        };
        answer.unwrap_or_else(|fault| {
            let text = format!(
                "The login has failed: {fault}.\n\nBegin again at {}/\n",
                self.url()
            );
            (fault.kind.status(), text).into_response()
        })
    }

    fn url(&self) -> String {
        self.dashboard
            .url(&self.server.inner.transport.address().addresses)
    }

    async fn begin(&self, request: &http::request::Parts) -> Result<Response, Fault> {
        // The cookie must be set for the host name to which the provider sends the browser back. A browser that came by
        // another name is redirected first. The query `?redirected` prevents a loop.
        let url = self.url();
        let host = request
            .headers
            .get(HOST)
            .and_then(|host| host.to_str().ok());
        if url.strip_prefix("https://") != host && request.uri.query().is_none() {
            return Ok(Redirect::to(&format!("{url}/login?redirected")).into_response());
        }

        let _permit = self.running.begin()?;
        let provider = self.server.identity_provider().await?;
        let secret = random_key()?.to_string();
        let flow = CodeFlow {
            secret: &secret,
            redirect_uri: &format!("{url}/login/callback"),
        };
        let page = relying_party(&provider).await?.authorization_url(flow);
        let redirect = Redirect::to(&page.map_err(faults::team::of_login)?);
        Ok((flow_cookie(&secret, FLOW_S_MAX), redirect).into_response())
    }

    async fn finish(&self, request: &http::request::Parts) -> Result<Response, Fault> {
        let cookies = request.headers.get(COOKIE).map(|header| header.as_bytes());
        let cookies = String::from_utf8_lossy(cookies.unwrap_or_default());
        let start = format!("{FLOW_COOKIE}=");
        let mut cookies = cookies.split(';');
        let secret = match cookies.find_map(|cookie| cookie.trim().strip_prefix(&start)) {
            Some("") | None => return Err(TeamFault::FlowNotBegun.into()),
            Some(secret) => secret,
        };
        let flow = CodeFlow {
            secret,
            redirect_uri: &format!("{}/login/callback", self.url()),
        };
        let code = flow.code_in(request.uri.query().unwrap_or_default());
        let code = code.map_err(faults::team::of_login)?;

        let _permit = self.running.begin()?;
        let provider = self.server.identity_provider().await?;
        let claims = relying_party(&provider).await?.redeem(flow, &code).await;
        // No secret key belongs to this id, so only the session of this browser has its roles.
        let key = random_key()?;
        self.server
            .grant_by_rules(key, &claims.map_err(faults::team::of_login)?, None)
            .await?;

        let own = self.server.inner.transport.address().addresses;
        let link = self.dashboard.link(key, &own)?.link;
        Ok((flow_cookie("", 0), Redirect::to(&link)).into_response())
    }
}
