//! Decoders of the bytes that other nodes and holders of tickets send, for fuzzing. Each returns the error's text, or
//! the decoded value encoded again.

use serde::Serialize;

use crate::documents::{self, DocumentTicket};
use crate::shares::{self, Listing, ShareTicket};

fn postcard<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("plain data always encodes into memory")
}

/// Decodes a document's key, as another member stored it.
pub fn document_key(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let key = documents::read_stored_key(bytes).ok_or("not a key")?;
    Ok(documents::stored_key(key.as_str()))
}

/// Decodes the content of a document's ticket, without its checksum.
pub fn document_ticket(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let ticket = DocumentTicket::decode(bytes).map_err(|error| error.to_string())?;
    Ok(postcard(&ticket))
}

/// Decodes the head of a request for a shared document.
pub fn document_request(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let request = documents::Request::decode(bytes).ok_or("not a request for a shared document")?;
    Ok(request.encode())
}

/// Decodes the answer of another cluster's node about a document.
pub fn document_answer(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let answer = documents::DocumentResponse::decode(bytes)
        .ok_or("not an answer about a shared document")?;
    Ok(answer.encode())
}

/// Decodes the content of a share's ticket, without its checksum.
pub fn share_ticket(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let ticket = ShareTicket::decode(bytes).map_err(|error| error.to_string())?;
    Ok(postcard(&ticket))
}

/// Decodes the listing of a share.
pub fn share_listing(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let listing = Listing::decode(bytes).map_err(|error| error.to_string())?;
    listing.encode().map_err(|error| error.to_string())
}

/// Decodes a request of an unknown client for a part of a share.
pub fn share_request(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let request = shares::Request::decode(bytes).ok_or("not a request for a share")?;
    Ok(request.encode())
}
