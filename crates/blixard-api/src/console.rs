//! Positions with which a client resumes a console after its connection was lost.

use std::collections::VecDeque;

use blixard_core::RequestId;
use http::{HeaderMap, HeaderName, HeaderValue};
use schemars::JsonSchema;
use serde::Deserialize;

/// Header with the position in the guest's output at which the stream begins.
const OUTPUT_HEADER: HeaderName = HeaderName::from_static("x-blixard-console-shown");
/// Header with the number of input bytes that have arrived.
const INPUT_HEADER: HeaderName = HeaderName::from_static("x-blixard-console-typed");

/// Selects a console.
#[derive(Debug, Clone, Copy, JsonSchema, Deserialize)]
pub struct ConsoleQuery {
    /// Random id that the client chooses for the console. The client needs it to resume the console.
    pub console: Option<RequestId>,
    /// Resumes an open console after this many bytes of its output.
    pub shown: Option<u64>,
}

impl ConsoleQuery {
    /// Returns the path of a request for the console.
    pub fn path(self, console: &str) -> String {
        let id = self.console.map(|id| format!("console={id}"));
        let shown = self.shown.map(|shown| format!("shown={shown}"));
        format!(
            "{console}?{}",
            id.into_iter().chain(shown).collect::<Vec<_>>().join("&")
        )
    }
}

/// Positions at which both directions of a console continue, in bytes from its beginning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsolePosition {
    /// Position in the output of the guest.
    pub output: u64,
    /// Position in the input.
    pub input: u64,
}

impl ConsolePosition {
    /// Returns the headers of a response with these positions.
    pub fn headers(self) -> [(HeaderName, HeaderValue); 2] {
        [
            (OUTPUT_HEADER, self.output.into()),
            (INPUT_HEADER, self.input.into()),
        ]
    }

    /// Reads the positions from the headers of a response.
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let number = |name| headers.get(name)?.to_str().ok()?.parse().ok();
        Some(Self {
            output: number(OUTPUT_HEADER)?,
            input: number(INPUT_HEADER)?,
        })
    }
}

/// Returns the contiguous bytes of the queue that begin at index `at`, which may be only a part of the rest. The slice
/// is empty only if `at` is the end of the queue.
pub fn bytes_after(queue: &VecDeque<u8>, at: usize) -> &[u8] {
    let (front, back) = queue.as_slices();
    if at < front.len() {
        &front[at..]
    } else {
        &back[at - front.len()..]
    }
}
