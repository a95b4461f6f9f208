//! Files of the pages, embedded in the program.

use std::sync::LazyLock;

use axum::response::{IntoResponse, Response};
use http::header::CONTENT_TYPE;

macro_rules! embed {
    ($($name:literal,)*) => { &[$(($name, include_str!(concat!("../assets/", $name)))),*] };
}

/// All styles as one file, because a browser draws nothing before it has them.
const STYLE: &str = concat!(
    include_str!("../assets/layout.css"),
    include_str!("../assets/controls.css"),
    include_str!("../assets/pickers.css"),
    include_str!("../assets/data.css"),
    include_str!("../assets/picture.css"),
    include_str!("../assets/guest.css"),
);

/// Name and content of each script, picture and further style in `assets/`.
pub(crate) const FILES: &[(&str, &str)] = embed![
    "actions.js",
    "api.js",
    "app.js",
    "chart.js",
    "dom.js",
    "format.js",
    "guest/connection.js",
    "guest/screen.js",
    "guest/tabs.js",
    "guest/terminal-keys.js",
    "guest/terminal.js",
    "icon.svg",
    "icons.js",
    "imports.js",
    "manual.css",
    "manual.js",
    "navigation.js",
    "operations.js",
    "overview/outage.js",
    "overview/picture.js",
    "overview/quorum.js",
    "pages/backup-key.js",
    "pages/backups.js",
    "pages/host.js",
    "pages/hosts.js",
    "pages/images.js",
    "pages/journal.js",
    "pages/logs.js",
    "pages/network.js",
    "pages/operations.js",
    "pages/overview.js",
    "pages/vm.js",
    "pages/vms.js",
    "pages/volumes.js",
    "pickers/picker.js",
    "pickers/quantity.js",
    "pickers/resources.js",
    "pickers/schedule.js",
    "projects.js",
    "rows.js",
    "search.js",
    "setup/devices.js",
    "setup/documents.js",
    "setup/lans.js",
    "setup/notifications.js",
    "setup/policies.js",
    "setup/pools.js",
    "setup/projects.js",
    "setup/search-actions.js",
    "setup/settings.js",
    "setup/sign-on.js",
    "setup/traffic.js",
    "setup/trash.js",
    "setup/users.js",
    "setup/volume-forms.js",
    "state.js",
    "table.js",
    "text.js",
    "theme.js",
    "vm/actions.js",
    "vm/attachments.js",
    "vm/details.js",
    "vm/domains.js",
    "vm/disks.js",
    "vm/form.js",
    "vm/form/create.js",
    "vm/form/edit.js",
    "vm/form/fields.js",
    "vm/form/lists.js",
    "vm/form/properties.js",
    "vm/form/protection.js",
    "vm/form/recovery.js",
    "vm/form/released.js",
    "vm/form/source.js",
    "vm/form/volumes.js",
    "vm/hardware.js",
    "vm/last-writes.js",
    "vm/ports.js",
    "vm/state.js",
    "vm/work.js",
    "widgets.js",
];

/// Returns true for the scripts that are loaded only when a console, the form of a VM or a rare page is opened.
fn is_loaded_later(name: &str) -> bool {
    ["guest/", "pickers/", "setup/", "vm/form/"]
        .iter()
        .any(|folder| name.starts_with(folder))
}

/// The page, with the names of its scripts. A browser would otherwise learn of each from the one that imports it.
static PAGE: LazyLock<String> = LazyLock::new(|| {
    // The script of the theme is no module.
    let scripts = FILES
        .iter()
        .filter(|(name, _)| name.ends_with(".js") && *name != "theme.js" && !is_loaded_later(name));
    let links: String = scripts
        .map(|(name, _)| format!("<link rel=\"modulepreload\" href=\"{name}\">\n"))
        .collect();
    include_str!("../assets/index.html").replace("</head>", &(links + "</head>"))
});

/// Returns the response for the file at this path of a URL.
pub(crate) fn find(path: &str) -> Option<Response> {
    let (name, content) = match path.strip_prefix('/')? {
        "" | "index.html" => ("index.html", PAGE.as_str()),
        "style.css" => ("style.css", STYLE),
        wanted => *FILES.iter().find(|(name, _)| *name == wanted)?,
    };
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Some(([(CONTENT_TYPE, kind)], content).into_response())
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// Requests that change something and that no page sends, with the reason.
    const LEFT_OUT: &[(&str, &str)] = &[
        (
            "POST /v1/blobs",
            "the dashboard's server sends it for an import",
        ),
        (
            "POST /v1/blobs/local",
            "it needs a process on the host of the node",
        ),
        (
            "POST /v1/images",
            "the dashboard's server sends it for an import",
        ),
        (
            "POST /v1/vms/{name}/login",
            "the dashboard's server sends it for a shell",
        ),
        (
            "DELETE /v1/definitions/{name}",
            "it is the form of the deletion of a VM that `apply` uses",
        ),
        (
            "POST /v1/cluster/leave",
            "the page of a host removes it, whichever node answers",
        ),
        (
            "POST /v1/cluster/recovery",
            "it can split a cluster, and has to run at the node that continues",
        ),
        (
            "POST /v1/dashboard/links",
            "a login must not be able to renew itself",
        ),
        (
            "POST /v1/logins/rotate",
            "the command then changes each running guest through ssh",
        ),
        ("POST /v1/logins/report", "it is a part of that command"),
        (
            "POST /v1/net/join",
            "it needs a network device on the user's computer",
        ),
        (
            "PUT /v1/subnet",
            "it is rare, and `doctor` names the command when a host needs it",
        ),
        ("POST /v1/vm-imports", VM_IMPORT),
        ("PUT /v1/acme/{suffix}", CERTIFICATES),
        ("DELETE /v1/acme/{suffix}", CERTIFICATES),
        ("POST /v1/domains/{domain}", CERTIFICATES),
        ("POST /v1/domains/{domain}/renew", CERTIFICATES),
        ("DELETE /v1/domains/{domain}", CERTIFICATES),
        ("POST /v1/vm-imports/{operation}/vm", VM_IMPORT),
        ("DELETE /v1/vms/{name}/jobs", OPERATION),
        ("DELETE /v1/vms/{name}/move", OPERATION),
        ("POST /v1/vms/{name}/unplug", OPERATION),
        (
            "POST /v1/vms/{name}/snapshots/{snapshot}/restore",
            OPERATION,
        ),
        (
            "POST /v1/targets/{target}/backups/{backup}/image",
            OPERATION,
        ),
        (
            "POST /v1/targets/{target}/backups/{backup}/restore",
            OPERATION,
        ),
        (
            "POST /v1/definitions",
            "the form shows the defaults, and sends the whole definition",
        ),
        ("POST /v1/vms/{name}/purge", FINAL),
        ("POST /v1/volumes/{volume}/purge", FINAL),
        ("PUT /v1/catalogs/catalog/images/{name}", SHARING),
        ("DELETE /v1/catalogs/catalog/images/{name}", SHARING),
        ("POST /v1/catalogs/{document}/images/{name}/pull", SHARING),
        ("PUT /v1/documents/{document}/origin", SHARING),
        ("DELETE /v1/documents/{document}/origin", SHARING),
        ("POST /v1/documents/{document}/shares", SHARING),
        ("DELETE /v1/documents/{document}/shares/{share}", SHARING),
        ("POST /v1/shares", SHARING),
        ("DELETE /v1/shares/{share}", SHARING),
    ];
    const OPERATION: &str = "the routes of operations do the same";
    const VM_IMPORT: &str =
        "the command line reads the description of the VM, and converts its disks";
    const CERTIFICATES: &str =
        "it is rare once a CA is set, and the page of a VM names the command";
    const FINAL: &str = "the dashboard deletes for good only from the trash";
    const SHARING: &str = "the dashboard manages one cluster, and this shares with others";
    /// Most bytes that a browser loads for the first page.
    const FIRST_BYTES_MAX: usize = 300 << 10;

    fn api() -> Value {
        serde_json::from_str(include_str!("../../../docs/openapi.json"))
            .expect("the document is JSON")
    }

    fn is_in_a_page(text: &str) -> bool {
        FILES.iter().any(|(_, content)| content.contains(text))
    }

    #[test]
    fn each_change_of_the_api_has_a_place_in_a_page_or_a_reason() {
        let api = api();
        let mut without_place = Vec::new();
        for (path, methods) in api["paths"].as_object().into_iter().flatten() {
            let changes = ["post", "put", "delete"]
                .into_iter()
                .filter(|method| methods.get(method).is_some());
            let routes = changes.map(|method| format!("{} {path}", method.to_uppercase()));
            without_place.extend(routes.filter(|route| !is_in_a_page(&format!("\"{route}\""))));
        }
        let mut with_reason = Vec::from_iter(LEFT_OUT.iter().map(|(route, _)| *route));
        without_place.sort();
        with_reason.sort_unstable();
        assert_eq!(without_place, with_reason);
    }

    /// Returns the paths of the values in a schema.
    fn paths(api: &Value, schema: &Value, path: &str) -> Vec<String> {
        let referred = schema["$ref"]
            .as_str()
            .and_then(|target| api.pointer(&target[1..]));
        if let Some(inner) = referred.or(schema.get("items")).or(schema["anyOf"].get(0)) {
            return paths(api, inner, path);
        }
        let Some(properties) = schema["properties"].as_object() else {
            return vec![path[1..].to_owned()];
        };
        properties
            .iter()
            .flat_map(|(name, inner)| paths(api, inner, &format!("{path}.{name}")))
            .collect()
    }

    #[test]
    fn the_form_has_each_property_of_a_definition() {
        let api = api();
        let mut missing = paths(&api, &api["components"]["schemas"]["VmDefinition"], "");
        missing.retain(|path| !is_in_a_page(&format!("path: \"{path}\"")));
        assert_eq!(
            missing,
            ["image", "name"],
            "only these have fields of their own"
        );
    }

    #[test]
    fn the_pages_stay_small() {
        let first = FILES.iter().filter(|(name, _)| !is_loaded_later(name));
        let bytes =
            PAGE.len() + STYLE.len() + first.map(|(_, content)| content.len()).sum::<usize>();
        assert!(bytes <= FIRST_BYTES_MAX, "{bytes} bytes");
    }
}
