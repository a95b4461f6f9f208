//! Checks the head of a request, and rewrites the heads of requests and responses for the next hop. It has no effects.

use http::header::{
    CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, HOST, TE, TRANSFER_ENCODING, UPGRADE,
};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, Version, request, response};

use crate::failure::Failure;
use crate::setup::BackendProtocol;

/// Headers that describe one connection.
const HOP_BY_HOP: [&str; 9] = [
    "connection",
    "http2-settings",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];
const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub(crate) const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The host and the path that a request names.
pub(crate) struct Target {
    pub(crate) authority: Authority,
    pub(crate) path: PathAndQuery,
}

impl Target {
    /// Reads the target. Refuses a request that the proxy and a backend could understand in different ways.
    pub(crate) fn of(head: &request::Parts) -> Result<Self, Failure> {
        if head.method == Method::CONNECT {
            return Err(Failure::Connect);
        }
        if !has_plain_framing(&head.headers) {
            return Err(Failure::Malformed);
        }

        let mut authority = head.uri.authority().cloned();
        for (index, value) in head.headers.get_all(HOST).iter().enumerate() {
            let host = Authority::try_from(value.as_bytes()).map_err(|_| Failure::Malformed)?;
            if index > 0 || authority.is_some_and(|authority| authority != host) {
                return Err(Failure::Malformed);
            }
            authority = Some(host);
        }
        let authority = authority
            .filter(is_host_and_port)
            .ok_or(Failure::Malformed)?;

        let path = head.uri.path_and_query().ok_or(Failure::Malformed)?.clone();
        let is_server_wide = path == "*" && head.method == Method::OPTIONS;
        if !path.as_str().starts_with('/') && !is_server_wide {
            return Err(Failure::Malformed);
        }
        Ok(Self { authority, path })
    }

    /// Returns the host without its port and final dot, in the client's case.
    pub(crate) fn name(&self) -> &str {
        let host = self.authority.host();
        host.strip_suffix('.').unwrap_or(host)
    }

    /// Writes the target into a request, in the form of the backend's protocol.
    pub(crate) fn write(
        self,
        head: &mut request::Parts,
        protocol: BackendProtocol,
    ) -> Result<(), Failure> {
        if protocol == BackendProtocol::H2c {
            head.version = Version::HTTP_2;
            head.headers.remove(HOST);
            let uri = Uri::builder()
                .scheme(Scheme::HTTP)
                .authority(self.authority)
                .path_and_query(self.path);
            head.uri = uri.build().map_err(|_| Failure::Malformed)?;
        } else {
            head.version = Version::HTTP_11;
            head.headers
                .insert(HOST, value_of(self.authority.as_str())?);
            head.uri = self.path.into();
        }
        Ok(())
    }
}

/// Returns false for `user@host` and for `host:text`. Applications build links from the host, such as in emails.
fn is_host_and_port(authority: &Authority) -> bool {
    match authority.as_str().strip_prefix(authority.host()) {
        Some("") => true,
        Some(rest) => rest
            .strip_prefix(':')
            .is_some_and(|port| port.bytes().all(|byte| byte.is_ascii_digit())),
        None => false,
    }
}

/// Returns true if a message has no transfer coding, or only `chunked`. hyper decodes no other.
pub(crate) fn has_plain_framing(headers: &HeaderMap) -> bool {
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    match codings.next() {
        Some(coding) => {
            coding.as_bytes().eq_ignore_ascii_case(b"chunked") && codings.next().is_none()
        }
        None => true,
    }
}

/// Returns the protocols to which a request wants to switch, if the proxy tunnels them.
pub(crate) fn requested_upgrade(head: &request::Parts) -> Option<HeaderValue> {
    if head.version != Version::HTTP_11 || !has_token(&head.headers, CONNECTION, "upgrade") {
        return None;
    }
    // In a tunnel with HTTP/2, the client could send the backend requests with forged headers.
    let protocols = head.headers.get(UPGRADE)?;
    let text = protocols.to_str().ok()?.to_ascii_lowercase();
    if text.contains("h2") || text.contains("http/") {
        return None;
    }
    Some(protocols.clone())
}

/// Rewrites a client's request for a backend. `client` is its address, and `body_bytes` is `None` for a body of unknown length.
pub(crate) fn rewrite_request(
    head: &mut request::Parts,
    target: Target,
    client: &HeaderValue,
    protocol: BackendProtocol,
    body_bytes: Option<u64>,
) -> Result<(), Failure> {
    let headers = &mut head.headers;
    let accepts_trailers = has_token(headers, TE, "trailers");
    let had_length = headers.remove(CONTENT_LENGTH).is_some();
    // The proxy adds its headers after this step, so a client cannot remove them by naming them in `Connection`.
    remove_hop_by_hop(headers);
    remove_forgeable(headers);
    // hyper sends the client its `100 Continue`.
    headers.remove(EXPECT);

    // The framing comes from the body that hyper has decoded, never from the client's headers.
    match body_bytes {
        Some(0) if !had_length => {}
        Some(bytes) => drop(headers.insert(CONTENT_LENGTH, bytes.into())),
        None if protocol == BackendProtocol::H2c => {}
        None => drop(headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"))),
    }
    if accepts_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    join_cookies(headers)?;

    headers.insert(X_FORWARDED_FOR, client.clone());
    headers.insert(X_FORWARDED_PROTO, HeaderValue::from_static("https"));
    headers.insert(X_FORWARDED_HOST, value_of(target.authority.as_str())?);
    target.write(head, protocol)
}

/// Rewrites a backend's response for the client.
pub(crate) fn rewrite_response(head: &mut response::Parts) {
    if head.headers.contains_key(TRANSFER_ENCODING) {
        head.headers.remove(CONTENT_LENGTH);
    }
    remove_hop_by_hop(&mut head.headers);
    // A backend that speaks HTTP/1.0 must not downgrade the client's connection.
    head.version = Version::HTTP_11;
}

/// Adds the headers that ask for an upgrade, or that confirm it.
pub(crate) fn set_upgrade(headers: &mut HeaderMap, protocols: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, protocols);
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let named = tokens(headers, CONNECTION).filter_map(|token| HeaderName::from_bytes(token).ok());
    // Most messages have none of these, and comparing a few names is cheaper than nine lookups.
    let listed = headers
        .keys()
        .filter(|name| HOP_BY_HOP.contains(&name.as_str()));
    for name in Vec::from_iter(named.chain(listed.cloned())) {
        headers.remove(name);
    }
}

/// Removes the headers or trailers that backends believe to come from a proxy.
pub(crate) fn remove_forgeable(headers: &mut HeaderMap) {
    for name in Vec::from_iter(headers.keys().filter(|name| is_forgeable(name)).cloned()) {
        headers.remove(name);
    }
}

fn is_forgeable(name: &HeaderName) -> bool {
    // CGI and its descendants give `X_Real_IP` and `X-Real-IP` the same variable, and PHP also `X.Real.IP`.
    let mut words = name.as_str().split(['-', '_', '.']);
    matches!(
        [words.next(), words.next(), words.next()],
        [Some("forwarded"), None, _]
            | [Some("x"), Some("forwarded"), _]
            | [Some("x"), Some("real"), Some("ip")]
    )
}

/// Joins the cookies, which HTTP/2 may send as separate headers. HTTP/1.1 allows only one such header.
fn join_cookies(headers: &mut HeaderMap) -> Result<(), Failure> {
    let cookies = headers.get_all(COOKIE);
    if cookies.iter().nth(1).is_some() {
        let joined = Vec::from_iter(cookies.iter().map(HeaderValue::as_bytes)).join(&b"; "[..]);
        let joined = HeaderValue::try_from(joined).map_err(|_| Failure::Malformed)?;
        headers.insert(COOKIE, joined);
    }
    Ok(())
}

/// Returns the items of a header that is a list.
fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(name).into_iter();
    values
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
}

fn has_token(headers: &HeaderMap, name: HeaderName, wanted: &str) -> bool {
    tokens(headers, name).any(|token| token.eq_ignore_ascii_case(wanted.as_bytes()))
}

pub(crate) fn value_of(text: &str) -> Result<HeaderValue, Failure> {
    HeaderValue::from_str(text).map_err(|_| Failure::Malformed)
}
