//! Plants differences between `docs/internals/protocols.md` and the code.

use super::findings;

/// A page of protocols with one item of each kind, and the code that defines them.
const PROTOCOLS: [(&str, &str); 5] = [
    (
        "docs/internals/protocols.md",
        "| protocol | callers |\n|---|---|\n| `blixard/api/1` | clients |\n\n\
         | section | content |\n|---|---|\n| `level` | `u8` |\n\n\
         | request | role | answer |\n|---|---|---|\n| `GET /clock` | | time |\n\
         | `PUT /vms/{vm}/logs?from=` with `Lines` | viewer | header `x-blixard-vm` |\n",
    ),
    (
        "crates/blixard-transport/src/protocol.rs",
        "const API: &[u8] = b\"blixard/api/1\";",
    ),
    (
        "crates/blixard-core/src/format.rs",
        "const ALL: &[Section] = &[Section { name: \"level\", encode }];",
    ),
    (
        "crates/blixard-transport/src/headers.rs",
        "const VM: &str = \"x-blixard-vm\";",
    ),
    (
        "crates/blixard-node/src/api/routes.rs",
        "fn table() { [route(None, GET, \"/clock\", clock), route(Admin, Method::GET, \"/v1/tokens\", list),\n\
         route(Viewer, Method::PUT, \"/v1/vms/{name}/logs\", logs).about(Vm, \"/vms/{id}/logs\")] }",
    ),
];

#[test]
fn protocols_page_and_code_have_the_same_items() {
    assert_eq!(findings(&PROTOCOLS), []);
    for (old, new, item) in [
        ("blixard/api/1", "blixard/api/2", "protocol `blixard/api/2`"),
        ("level", "disks", "snapshot section `disks`"),
        ("x-blixard-vm", "x-blixard-run", "header `x-blixard-run`"),
        ("/clock", "/time", "request `GET /time` with role none"),
        (
            "None",
            "Some(Admin)",
            "request `GET /clock` with role admin",
        ),
        (
            "Method::PUT",
            "Method::POST",
            "request `POST /vms/{}/logs` with role viewer",
        ),
        (
            "/vms/{id}/logs",
            "/vms/{id}/log",
            "request `PUT /vms/{}/log` with role viewer",
        ),
    ] {
        let code = PROTOCOLS[1..]
            .iter()
            .map(|(path, text)| (*path, text.replace(old, new)))
            .collect::<Vec<_>>();
        let files = code
            .iter()
            .map(|(path, text)| (*path, text.as_str()))
            .chain([PROTOCOLS[0]]);
        let found = findings(&files.collect::<Vec<_>>());
        let [undocumented, outdated] = &found[..] else {
            panic!("{item}: {found:#?}")
        };
        assert_eq!(
            undocumented.message,
            format!("add the {item} to docs/internals/protocols.md")
        );
        assert_eq!(
            (outdated.file.as_str(), outdated.rule),
            ("docs/internals/protocols.md", "protocols")
        );
    }
}
