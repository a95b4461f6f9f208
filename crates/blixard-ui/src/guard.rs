//! Decides which requests come from a page of the dashboard that has logged in.
//!
//! Other users and every web page in the user's browser can reach the port. Four checks stop them:
//!
//! - Without TLS, `Host` must name loopback. This stops a page whose own DNS name is changed to point here.
//! - `Origin` must be this server. Browsers send it with each write and each WebSocket.
//! - The session cookie must match. Scripts cannot read it.
//! - The CSRF token must match, for reads too. Browsers send a cookie to all ports of a host, so another server there
//!   may learn it. The token is in the browser's storage for this port, and only a login returns it.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use axum::Json;
use axum::response::{IntoResponse, Response};
use blixard_api::{Fault, FaultKind};
use http::uri::Authority;
use http::{HeaderMap, Method, Request, StatusCode, header};
use serde_json::json;

use crate::logins::{FAILURES_COUNT_FOR, Logins, Refusal, Session};

/// Header with the CSRF token. Scripts cannot set headers of a WebSocket, and name the token as its protocol instead.
const CSRF_HEADER: &str = "x-blixard-csrf";
/// Header with the one-time token of a login.
const TOKEN_HEADER: &str = "x-blixard-token";

/// Checks of one server.
pub(crate) struct Guard {
    pub(crate) logins: Logins,
    pub(crate) has_tls: bool,
    /// Port of the server. It is part of the cookie's name, so that dashboards of several clusters can be open.
    pub(crate) port: u16,
    /// Command that prints a link.
    pub(crate) command: String,
}

fn text(headers: &HeaderMap, name: impl header::AsHeaderName) -> Option<&str> {
    headers
        .get(name)
        .map(|value| value.to_str().unwrap_or_default())
}

impl Guard {
    /// Checks `Host` and `Origin`. Any port is accepted, because `ssh -L` may change it.
    pub(crate) fn check_source<B>(&self, request: &Request<B>) -> Result<(), Refusal> {
        let headers = request.headers();
        let host = text(headers, header::HOST).unwrap_or_default();
        let authority: Authority = host.parse().map_err(|_| Refusal::Host)?;
        let name = authority.host().trim_matches(['[', ']']);
        if !self.has_tls
            && name != "localhost"
            && !name
                .parse()
                .is_ok_and(|address: IpAddr| address.is_loopback())
        {
            return Err(Refusal::Host);
        }
        let scheme = if self.has_tls { "https://" } else { "http://" };
        match text(headers, header::ORIGIN) {
            Some(origin) if origin.strip_prefix(scheme) == Some(host) => Ok(()),
            None if request.method() == Method::GET && !headers.contains_key(header::UPGRADE) => {
                Ok(())
            }
            _ => Err(Refusal::Origin),
        }
    }

    /// Returns the cookie up to its value. With the prefix, no other host of the domain can set it.
    fn cookie_start(&self) -> String {
        format!(
            "{}blixard-{}=",
            if self.has_tls { "__Host-" } else { "" },
            self.port
        )
    }

    /// Exchanges the one-time token for a session, and returns it with the response that has its secrets.
    pub(crate) fn log_in(
        &self,
        headers: &HeaderMap,
        from: IpAddr,
    ) -> Result<(Arc<Session>, Response), Refusal> {
        let token = text(headers, TOKEN_HEADER).unwrap_or_default();
        let (session, secrets) = self.logins.log_in(token, from, Instant::now())?;
        let secure = if self.has_tls { "; Secure" } else { "" };
        let cookie = format!(
            "{}{}; Path=/; HttpOnly; SameSite=Strict{secure}",
            self.cookie_start(),
            secrets.cookie
        );
        Ok((
            session,
            (
                [(header::SET_COOKIE, cookie)],
                Json(json!({ "csrf": secrets.csrf })),
            )
                .into_response(),
        ))
    }

    /// Returns the session whose cookie and CSRF token a request has.
    pub(crate) fn session(&self, headers: &HeaderMap) -> Result<Arc<Session>, Refusal> {
        // Cookies of other programs on this host may contain any bytes.
        let cookies = headers
            .get(header::COOKIE)
            .map(|value| String::from_utf8_lossy(value.as_bytes()));
        let cookies = cookies.unwrap_or_default();
        let start = self.cookie_start();
        let csrf =
            text(headers, CSRF_HEADER).or_else(|| text(headers, header::SEC_WEBSOCKET_PROTOCOL));
        let mut own = cookies
            .split(';')
            .filter_map(|cookie| cookie.trim().strip_prefix(&start));
        own.find_map(|cookie| self.logins.session(cookie, csrf.unwrap_or_default()))
            .ok_or(Refusal::Session)
    }

    /// Returns the response for a refusal.
    pub(crate) fn refuse(&self, refusal: Refusal) -> Response {
        let new_link = format!("open a new link from `{}`", self.command);
        let wait_s = FAILURES_COUNT_FOR.as_secs();
        let (status, message) = match refusal {
            Refusal::Host => (
                StatusCode::FORBIDDEN,
                "the dashboard does not answer at this host name".to_owned(),
            ),
            Refusal::Origin => (
                StatusCode::FORBIDDEN,
                "the request does not come from a page of the dashboard".into(),
            ),
            Refusal::Token => (
                StatusCode::UNAUTHORIZED,
                format!("this link is used up, too old or wrong: {new_link}"),
            ),
            Refusal::Session => (
                StatusCode::UNAUTHORIZED,
                format!("this browser has no session: {new_link}"),
            ),
            Refusal::TooManyFailures => (
                StatusCode::TOO_MANY_REQUESTS,
                format!("too many logins from your address have failed: wait {wait_s} s"),
            ),
            Refusal::NoRandomness => (
                StatusCode::INTERNAL_SERVER_ERROR,
                "the server has no random numbers".into(),
            ),
        };
        (status, Json(Fault::new(FaultKind::Forbidden, message))).into_response()
    }
}
