//! The names and keys of documents, and the secret with which members write them. The state does not have their
//! content.
//!
//! Uses no other topic.

mod record;

pub use record::{
    ConfigFile, ConfigSource, ConfigSourceError, DOCUMENT_KEY_BYTES_MAX, DocumentKey,
    DocumentKeyError, DocumentName, DocumentsSecret, GUEST_PATH_BYTES_MAX, GuestPath,
    GuestPathError,
};
