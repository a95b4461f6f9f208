//! The reasons for which the proxy answers a request itself, each with its status and text.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::Full;

/// Clients read these texts, so none names a VM or an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    #[error("The request is malformed.")]
    Malformed,
    #[error("This server does not serve that name.")]
    UnknownName,
    #[error("The method CONNECT is not allowed.")]
    Connect,
    #[error("The upload has stalled or was interrupted.")]
    UploadFailed,
    #[error("This connection does not serve that name.")]
    Misdirected,
    #[error("Your address has too many open requests.")]
    TooManyRequests,
    #[error("The application refuses connections.")]
    Refused,
    #[error("The application sent no valid response.")]
    BadResponse,
    #[error("The application is not running.")]
    NoBackend,
    #[error("The network of the application is not available.")]
    NoRouter,
    #[error("The application has too many connections.")]
    NoSockets,
    #[error("The application does not respond.")]
    Silent,
}

impl Failure {
    fn status(self) -> StatusCode {
        match self {
            Self::Malformed => StatusCode::BAD_REQUEST,
            Self::UnknownName => StatusCode::NOT_FOUND,
            Self::Connect => StatusCode::METHOD_NOT_ALLOWED,
            Self::UploadFailed => StatusCode::REQUEST_TIMEOUT,
            Self::Misdirected => StatusCode::MISDIRECTED_REQUEST,
            Self::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
            Self::Refused | Self::BadResponse => StatusCode::BAD_GATEWAY,
            Self::NoBackend | Self::NoRouter | Self::NoSockets => StatusCode::SERVICE_UNAVAILABLE,
            Self::Silent => StatusCode::GATEWAY_TIMEOUT,
        }
    }

    pub(crate) fn response(self) -> Response<Full<Bytes>> {
        let status = self.status();
        let mut response = Response::new(Full::from(format!("{status}. {self}\n")));
        *response.status_mut() = status;
        let plain_text = HeaderValue::from_static("text/plain; charset=utf-8");
        response.headers_mut().insert(CONTENT_TYPE, plain_text);
        response
    }
}
