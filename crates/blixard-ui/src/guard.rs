//! Decides which requests come from the user's own dashboard.
//!
//! Other users of the host and every web page in the user's browser can reach a loopback port. Four checks stop them:
//!
//! - `Host` must name loopback. This stops a page whose own DNS name is changed to point here.
//! - `Origin` must be this server. Browsers send it with each write and each WebSocket.
//! - The session cookie must match. Scripts cannot read it.
//! - The CSRF token must match, for reads too. Browsers send a cookie to all ports of a host, so another local server
//!   may learn it. The token is in the browser's storage for this port, and only a login returns it.

use std::net::{IpAddr, SocketAddr};

use anyhow::Context;
use axum::Json;
use axum::response::{IntoResponse, Response};
use blixard_api::{Fault, FaultKind};
use data_encoding::HEXLOWER;
use http::uri::Authority;
use http::{HeaderMap, Method, Request, StatusCode, header};
use serde_json::json;
use tokio::sync::watch;

/// Header with the CSRF token. Scripts cannot set headers of a WebSocket, and name the token as its protocol instead.
const CSRF_HEADER: &str = "x-blixard-csrf";
/// Header with the one-time token of a login.
const TOKEN_HEADER: &str = "x-blixard-token";
/// Length of each secret: too long to guess, and short enough for a link on one line.
const SECRET_BYTES: usize = 20;

/// Reason why a request is not served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    Host,
    Origin,
    Token,
    Session,
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let (status, message) = match self {
            Self::Host => (StatusCode::FORBIDDEN, "the dashboard answers only at localhost or a loopback address"),
            Self::Origin => (StatusCode::FORBIDDEN, "the request does not come from a page of the dashboard"),
            Self::Token => {
                (StatusCode::UNAUTHORIZED, "this link is used up or wrong: open the last one that `blixard ui` printed")
            }
            Self::Session => {
                (StatusCode::UNAUTHORIZED, "this browser has no session: open the last link that `blixard ui` printed")
            }
        };
        (status, Json(Fault::new(FaultKind::Forbidden, message))).into_response()
    }
}

/// Secrets of one run of the server.
pub(crate) struct Guard {
    /// The link without its token.
    link_start: String,
    link: watch::Sender<String>,
    /// Key from which each token derives the next.
    token_key: [u8; blake3::KEY_LEN],
    /// The cookie as `name=value`. The name contains the port, so that dashboards of several clusters can be open.
    cookie: String,
    csrf: String,
}

fn random<const BYTES: usize>() -> anyhow::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    getrandom::fill(&mut bytes).context("generate a secret")?;
    Ok(bytes)
}

/// Compares hashes, so that the duration does not reveal how much of the secret was right.
fn is_same(given: &str, secret: &str) -> bool {
    blake3::hash(given.as_bytes()) == blake3::hash(secret.as_bytes())
}

fn text(headers: &HeaderMap, name: impl header::AsHeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// Checks `Host` and `Origin`. Any port is accepted, because `ssh -L` may change it.
pub(crate) fn check_source<B>(request: &Request<B>) -> Result<(), Refusal> {
    let headers = request.headers();
    let host = text(headers, header::HOST).unwrap_or_default();
    let authority: Authority = host.parse().map_err(|_| Refusal::Host)?;
    let name = authority.host().trim_matches(['[', ']']);
    if name != "localhost" && !name.parse().is_ok_and(|address: IpAddr| address.is_loopback()) {
        return Err(Refusal::Host);
    }
    match text(headers, header::ORIGIN) {
        Some(origin) if origin.strip_prefix("http://") == Some(host) => Ok(()),
        None if request.method() == Method::GET && !headers.contains_key(header::UPGRADE) => Ok(()),
        _ => Err(Refusal::Origin),
    }
}

impl Guard {
    pub(crate) fn new(address: SocketAddr) -> anyhow::Result<Self> {
        let secret = || random::<SECRET_BYTES>().map(|bytes| HEXLOWER.encode(&bytes));
        // Browsers send the fragment of a link to no server, and put it into no `Referer`.
        let link_start = format!("http://{address}/#token=");
        Ok(Self {
            link: watch::Sender::new(format!("{link_start}{}", secret()?)),
            link_start,
            token_key: random()?,
            cookie: format!("blixard-{}={}", address.port(), secret()?),
            csrf: secret()?,
        })
    }

    pub(crate) fn link(&self) -> watch::Receiver<String> {
        self.link.subscribe()
    }

    /// Exchanges the one-time token for the cookie and the CSRF token.
    pub(crate) fn log_in(&self, headers: &HeaderMap) -> Result<Response, Refusal> {
        let given = format!("{}{}", self.link_start, text(headers, TOKEN_HEADER).unwrap_or_default());
        let is_valid = self.link.send_if_modified(|link| {
            let is_valid = is_same(&given, link);
            if is_valid {
                let next = blake3::keyed_hash(&self.token_key, link.as_bytes());
                *link = format!("{}{}", self.link_start, HEXLOWER.encode(&next.as_bytes()[..SECRET_BYTES]));
            }
            is_valid
        });
        if !is_valid {
            return Err(Refusal::Token);
        }
        let cookie = [(header::SET_COOKIE, format!("{}; Path=/; HttpOnly; SameSite=Strict", self.cookie))];
        Ok((cookie, Json(json!({ "csrf": self.csrf }))).into_response())
    }

    /// Checks the cookie and the CSRF token.
    pub(crate) fn check_session(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        // Cookies of other programs on this host may contain any bytes.
        let cookies = headers.get(header::COOKIE).map(|value| String::from_utf8_lossy(value.as_bytes()));
        let has_cookie = cookies.unwrap_or_default().split(';').any(|cookie| is_same(cookie.trim(), &self.cookie));
        let csrf = text(headers, CSRF_HEADER).or_else(|| text(headers, header::SEC_WEBSOCKET_PROTOCOL));
        if has_cookie && is_same(csrf.unwrap_or_default(), &self.csrf) { Ok(()) } else { Err(Refusal::Session) }
    }
}
