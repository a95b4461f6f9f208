//! Files of the pages, embedded in the program.

use axum::response::{IntoResponse, Response};
use http::header::CONTENT_TYPE;

macro_rules! embed {
    ($($name:literal,)*) => { &[$(($name, include_str!(concat!("../assets/", $name)))),*] };
}

/// Name and content of each file in `assets/`.
const FILES: &[(&str, &str)] = embed![
    "index.html",
    "icon.svg",
    "layout.css",
    "controls.css",
    "data.css",
    "actions.js",
    "api.js",
    "app.js",
    "chart.js",
    "dom.js",
    "format.js",
    "state.js",
    "terminal.js",
    "vnc.js",
    "widgets.js",
    "pages/cluster.js",
    "pages/documents.js",
    "pages/guest.js",
    "pages/images.js",
    "pages/journal.js",
    "pages/network.js",
    "pages/settings.js",
    "pages/transfers.js",
    "pages/users.js",
    "pages/vm.js",
    "pages/vm-form.js",
    "pages/vms.js",
];

/// Returns the response for the file at this path of a URL.
pub(crate) fn find(path: &str) -> Option<Response> {
    let wanted = if path == "/" { "index.html" } else { path.strip_prefix('/')? };
    let (name, content) = FILES.iter().find(|(name, _)| *name == wanted)?;
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Some(([(CONTENT_TYPE, kind)], *content).into_response())
}
