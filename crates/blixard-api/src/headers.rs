//! HTTP headers that the client and the server of the API share.

/// Header with the id of a request. Retries with the same id have one effect in total.
pub const REQUEST_HEADER: &str = "x-blixard-request";
/// Header in which a member names the client for which it sends a request to another member.
pub const CLIENT_HEADER: &str = "x-blixard-client";
/// Header with the position in the console log at which the response begins.
pub const LOG_POSITION_HEADER: &str = "x-blixard-log-position";
/// Header with the id of the vm that the response is about. Another vm may have taken the name since the last request.
pub const VM_HEADER: &str = "x-blixard-vm";
/// Header of a response from the last known state of a node that reaches no leader. It has the node's number.
pub const STALE_HEADER: &str = "x-blixard-stale";
/// Protocol in the `Upgrade` header of requests for a console.
pub const CONSOLE_UPGRADE: &str = "blixard-console";
/// Protocol in the `Upgrade` header of requests for a tunnel to a port or to the screen of a guest.
pub const TUNNEL_UPGRADE: &str = "blixard-tunnel";
/// Header with the project of a request. It applies to names that have no project, and selects what lists show. `*`
/// lists all projects that the client may see. Without the header, responses leave out the names of all projects but
/// `default`, because releases before 0.4.0 refuse such names.
pub const PROJECT_HEADER: &str = "x-blixard-project";
/// Value of [`PROJECT_HEADER`] for all projects.
pub const ALL_PROJECTS: &str = "*";
