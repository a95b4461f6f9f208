//! Decodes text files in the encodings in which editors save them.

pub use blixard_core::decode_text;
