//! Requests about data that needs no leader: documents, and shares of files.

pub(crate) mod document;
pub(crate) mod share;
