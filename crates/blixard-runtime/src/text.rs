//! Decodes text files in the encodings in which editors save them.

pub use blixard_core::decode_text;

/// Ends each line with a line feed, whether the editor has written LF, CR LF or CR.
pub fn with_line_feeds(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}
