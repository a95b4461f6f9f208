//! Traces: connect the operations in several processes and hosts that belong to one request.
//!
//! A client sends the W3C trace context of its span in a request header. When the request leads to a command in the
//! log, the context is stored beside the command, not in it, so that no decision can depend on it. Each replica
//! remembers, only in memory, the trace of the latest command for each vm. So the launch of a guest belongs to the
//! trace of the command that requested it. A process that exports no spans creates none. Each operation then only reads
//! an empty thread-local.

use std::fmt;
use std::str::FromStr;

use opentelemetry::Context;
use opentelemetry::trace::{SpanContext, SpanId, TraceContextExt, TraceFlags, TraceId, TraceState};
use serde::{Deserialize, Serialize};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Target of exported spans. The log filters them out by it.
pub const TARGET: &str = "blixard_trace";
/// Header with the trace context of a request.
pub const HEADER: &str = "traceparent";

/// Identifies a span of any process, and its trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceContext {
    trace: [u8; 16],
    span: [u8; 8],
}

impl TraceContext {
    /// Returns the span of the current task, if it belongs to a trace.
    pub fn current() -> Option<Self> {
        let context = Span::current().context();
        let span = context.span().span_context().clone();
        if !span.is_valid() {
            return None;
        }
        Some(Self {
            trace: span.trace_id().to_bytes(),
            span: span.span_id().to_bytes(),
        })
    }
}

/// Formats the header's value: version, trace, span, and the flag for a recorded span.
impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "00-{}-{}-01",
            TraceId::from_bytes(self.trace),
            SpanId::from_bytes(self.span)
        )
    }
}

/// Error for a header that is not a trace context.
#[derive(Debug, PartialEq, Eq)]
pub struct NotAContext;

impl FromStr for TraceContext {
    type Err = NotAContext;
    fn from_str(text: &str) -> Result<Self, NotAContext> {
        let parts: Vec<&str> = text.split('-').collect();
        let ["00", trace, span, flags] = parts.as_slice() else {
            return Err(NotAContext);
        };
        // Accepts only hexadecimal digits. Number parsers would also accept a sign.
        let is_hex = |text: &str, digits: usize| {
            text.len() == digits && text.bytes().all(|b| b.is_ascii_hexdigit())
        };
        if !is_hex(trace, 32) || !is_hex(span, 16) || !is_hex(flags, 2) {
            return Err(NotAContext);
        }
        let trace = TraceId::from_hex(trace).map_err(|_| NotAContext)?;
        let span = SpanId::from_hex(span).map_err(|_| NotAContext)?;
        if trace == TraceId::INVALID || span == SpanId::INVALID {
            return Err(NotAContext);
        }
        Ok(Self {
            trace: trace.to_bytes(),
            span: span.to_bytes(),
        })
    }
}

/// Creates a span below a parent that may be in another process. Without a parent, returns a disabled span.
pub fn under(parent: Option<TraceContext>, make: impl FnOnce() -> Span) -> Span {
    let Some(TraceContext { trace, span }) = parent else {
        return Span::none();
    };
    let trace = TraceId::from_bytes(trace);
    let span_id = SpanId::from_bytes(span);
    let parent = SpanContext::new(
        trace,
        span_id,
        TraceFlags::SAMPLED,
        true,
        TraceState::default(),
    );
    let span = make();
    // This fails if no spans are exported. The parent does not matter then.
    let _ = span.set_parent(Context::new().with_remote_span_context(parent));
    span
}

/// Creates a span below that of the current task. If the task belongs to no trace, returns a disabled span.
pub fn here(make: impl FnOnce() -> Span) -> Span {
    if TraceContext::current().is_some() {
        make()
    } else {
        Span::none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_headers_round_trip_and_invalid_ones_are_refused() {
        let text = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        assert_eq!(
            text.parse::<TraceContext>()
                .map(|context| context.to_string()),
            Ok(text.to_owned())
        );
        for (from, to) in [
            ("00-0a", "01-0a"),
            ("-01", ""),
            ("-01", "-01-01"),
            ("0af7", "0ag7"),
            ("0af7", "+af7"),
            (
                "0af7651916cd43dd8448eb211c80319c",
                "00000000000000000000000000000000",
            ),
            ("b7ad6b7169203331", "0000000000000000"),
            ("b7ad", "ü7a"),
            ("b7ad", "b7a"),
        ] {
            assert!(text.contains(from));
            assert_eq!(
                text.replacen(from, to, 1).parse::<TraceContext>(),
                Err(NotAContext),
                "{from} as {to}"
            );
        }
    }

    #[test]
    fn without_an_exporter_there_are_no_spans() {
        assert_eq!(TraceContext::current(), None);
        assert!(here(|| tracing::info_span!(target: TARGET, "never")).is_none());
    }
}
