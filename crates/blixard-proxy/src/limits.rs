//! The limits and time limits of the proxy. Tests shorten those of the struct.

use std::time::Duration;

/// Size of the headers of a request or a response.
pub(crate) const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Concurrent streams of a client's HTTP/2 connection.
pub(crate) const STREAMS_MAX: u32 = 100;
/// Size of the buffer for one body. A slow reader makes the proxy hold this much.
pub(crate) const BUFFER_BYTES_MAX: usize = 128 << 10;

const CONNECTIONS_MAX: usize = 16_384;
/// A quarter of these is enough for one name to have a WebSocket on every connection.
const BACKEND_SOCKETS_MAX: usize = 4 * CONNECTIONS_MAX;
const CONNECTIONS_PER_CLIENT_MAX: usize = 256;
const REQUESTS_PER_CLIENT_MAX: usize = 1024;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// Connections of all clients.
    pub(crate) connections: usize,
    /// Connections of one IPv4 address, or of one IPv6 /64.
    pub(crate) connections_per_client: usize,
    /// Open requests of one client. With HTTP/2, a single client could otherwise take all sockets of a name.
    pub(crate) requests_per_client: usize,
    /// Sockets to all backends. One name may take a quarter.
    pub(crate) backend_sockets: usize,
    /// Time for the TLS handshake.
    pub(crate) handshake: Duration,
    /// Time for the headers of a request.
    pub(crate) headers: Duration,
    /// Time after which an idle connection or a stalled upload ends.
    pub(crate) idle: Duration,
    /// Time for the response headers, from the last progress of the upload.
    pub(crate) response: Duration,
    /// Time for a connection to a backend.
    pub(crate) connect: Duration,
    /// Time after which the proxy also connects to the next backend.
    pub(crate) slow_connect: Duration,
    /// Interval of the health checks, and the time limit of each.
    pub(crate) probe_interval: Duration,
}

impl Limits {
    /// Returns the limits for a process that may open this many files.
    pub(crate) fn for_open_files(files_max: usize) -> Self {
        // The last quarter of the files is for health checks and the process itself.
        let connections = CONNECTIONS_MAX.min(files_max / 4);
        let backend_sockets = BACKEND_SOCKETS_MAX.min(files_max / 2);
        Self {
            connections,
            connections_per_client: CONNECTIONS_PER_CLIENT_MAX.min(connections / 4),
            // One client gets at most half of the sockets of a name.
            requests_per_client: REQUESTS_PER_CLIENT_MAX.min(backend_sockets / 8),
            backend_sockets,
            handshake: Duration::from_secs(10),
            headers: Duration::from_secs(10),
            idle: Duration::from_secs(60),
            response: Duration::from_secs(300),
            connect: Duration::from_secs(10),
            slow_connect: Duration::from_secs(1),
            probe_interval: Duration::from_secs(2),
        }
    }

    pub(crate) fn sockets_per_name(&self) -> usize {
        self.backend_sockets / 4
    }
}
