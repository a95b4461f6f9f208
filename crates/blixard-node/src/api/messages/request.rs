//! Parts of a request that handlers take as arguments: caller, request id, path and query. `body.rs` has the body.

use crate::api::faults::AccessFault;
use axum::extract::FromRequestParts;
use blixard_core::{Actor, Change, Command, ContentHash, NodeId, RequestId, RequestKey};
use blixard_runtime::clock;
use http::request::Parts;

use super::decode;
use blixard_api::Fault;
use blixard_api::headers::REQUEST_HEADER;
use blixard_transport::http::Caller;

/// Caller of a request, with the id and the content hash by which a retry is recognized. A handler that reads a JSON
/// body gets this from `Body`, because the hash covers the body.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestContext {
    pub(crate) caller: Caller,
    pub(crate) id: Option<RequestId>,
    pub(crate) content: ContentHash,
}

impl RequestContext {
    pub(crate) fn of(parts: &Parts, body: &[u8]) -> Result<Self, Fault> {
        let caller = parts.extensions.get::<Caller>().copied();
        let caller = caller.ok_or(AccessFault::UnknownCaller)?;
        let id = match parts.headers.get(REQUEST_HEADER) {
            None => None,
            Some(text) => {
                let id = text.to_str().ok().and_then(|text| text.parse().ok());
                Some(id.ok_or_else(|| {
                    Fault::bad_request(format!("{REQUEST_HEADER} must be 32 hexadecimal digits"))
                })?)
            }
        };
        // Hashes the names and bytes as they were sent, not the objects that they stand for. A retry sends the same
        // bytes, but a name may stand for another object by then.
        let content = hash_of(&[
            &caller.0.0,
            parts.method.as_str().as_bytes(),
            parts.uri.path().as_bytes(),
            body,
        ]);
        Ok(Self {
            caller,
            id,
            content,
        })
    }

    /// Returns the command for a change in the name of the caller.
    pub(crate) fn command(self, change: Change) -> Result<Command, Fault> {
        // A command needs an id even if the caller sent none, because it may be sent to more than one leader.
        let id = match self.id {
            Some(id) => id,
            None => {
                let mut id = RequestId([0; 16]);
                getrandom::fill(&mut id.0).map_err(anyhow::Error::from)?;
                id
            }
        };
        let content = self.content;
        Ok(Command {
            request: Some(RequestKey { id, content }),
            at: clock::now(),
            by: Actor::Client(self.caller.0),
            change,
        })
    }

    /// Returns the context for one step of a batch. A retry gives each step the same id again.
    pub(crate) fn of_step(self, number: u32) -> Self {
        Self {
            id: self
                .id
                .map(|id| RequestId(hash_of(&[&id.0, &number.to_le_bytes()]).0)),
            ..self
        }
    }

    /// Makes the request specific to `node`. The same bytes mean another request when they are sent to another node.
    pub(crate) fn on_node(self, node: NodeId) -> Self {
        Self {
            content: hash_of(&[&self.content.0, &node.0.to_le_bytes()]),
            ..self
        }
    }
}

/// Returns the id of a new share or job. A retry gets the same id, so that it does not create a second one.
pub(crate) fn new_id(context: RequestContext) -> Result<[u8; 8], Fault> {
    let mut seed = [0; 16];
    match context.id {
        Some(id) => seed = id.0,
        None => getrandom::fill(&mut seed).map_err(anyhow::Error::from)?,
    }

    let mut id = [0; 8];
    blake3::Hasher::new()
        .update(&seed)
        .update(&context.content.0)
        .finalize_xof()
        .fill(&mut id);
    Ok(id)
}

fn hash_of(pieces: &[&[u8]]) -> ContentHash {
    let mut hasher = blake3::Hasher::new();
    for piece in pieces {
        // Includes the lengths, so that different lists of pieces never hash the same bytes.
        hasher
            .update(&(piece.len() as u64).to_le_bytes())
            .update(piece);
    }
    let mut hash = ContentHash([0; 16]);
    hasher.finalize_xof().fill(&mut hash.0);
    hash
}

impl<S: Send + Sync> FromRequestParts<S> for RequestContext {
    type Rejection = Fault;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Fault> {
        Self::of(parts, &[])
    }
}

/// Selects between a current and a possibly outdated read (`?stale=true`).
#[derive(Debug, Clone, Copy, Default, schemars::JsonSchema, serde::Deserialize)]
pub(crate) struct Freshness {
    /// True to read from the queried node without asking the leader. The response may be out of date.
    #[serde(default)]
    pub(crate) stale: bool,
}

/// Path parameters. Malformed ones give the same kind of fault as a malformed body, as with [`Query`].
pub(crate) struct Path<T>(pub(crate) T);

impl<S: Send + Sync, T: serde::de::DeserializeOwned + Send> FromRequestParts<S> for Path<T> {
    type Rejection = Fault;
    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Fault> {
        let rejection = match axum::extract::Path::<T>::from_request_parts(parts, state).await {
            Ok(axum::extract::Path(value)) => return Ok(Self(value)),
            Err(rejection) => rejection,
        };
        let raw = axum::extract::RawPathParams::from_request_parts(parts, state).await;
        let parameters: Vec<(&str, &str)> = raw.iter().flatten().collect();
        Err(decode::path_fault(&rejection, &parameters))
    }
}

pub(crate) struct Query<T>(pub(crate) T);

impl<S: Send + Sync, T: serde::de::DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = Fault;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Fault> {
        decode::query(parts.uri.query().unwrap_or_default()).map(Self)
    }
}
