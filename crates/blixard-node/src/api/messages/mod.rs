//! Requests and responses. These modules do not use the state of the server.

pub(super) mod access;
pub(super) mod body;
pub(super) mod decode;
pub(super) mod extract;
pub(super) mod handler;
pub(super) mod openapi;
pub(super) mod request;
pub(super) mod response;
