//! Settings of the export of traces.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Export of traces.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TracingConfig {
    /// URL of a collector that accepts OTLP over HTTP. Without one, nothing is traced.
    pub otlp_endpoint: Option<String>,
    /// File with further headers for that collector, one a line.
    pub headers_file: Option<PathBuf>,
}
