//! Plants crates whose tests would compile external packages with other features.

use super::findings;

const HACK: &str = "[package]\nname = 'workspace-hack'\n[dependencies]\n\
    iroh = '1'\niroh-blobs = '1'\nopenraft = '0'\nserde = '1'\ntokio = { features = ['fs'] }\n";
const WITH_HACK: &str = "[dev-dependencies]\nworkspace-hack.workspace = true\n";

/// Returns the messages about xtask and `workspace-hack`, when xtask has these dependencies.
fn messages(hack: &str, dependencies: &str) -> Vec<String> {
    let manifest = format!("[package]\nname = 'xtask'\n[dependencies]\n{dependencies}");
    let mut found = findings(&[
        ("crates/workspace-hack/Cargo.toml", hack),
        ("xtask/Cargo.toml", &manifest),
    ]);
    found.retain(|finding| !finding.file.starts_with("crates/blixard"));
    found.into_iter().map(|finding| finding.message).collect()
}

#[test]
fn each_crate_needs_the_dev_dependency() {
    assert!(messages(HACK, WITH_HACK).is_empty());
    let advice = ["make `workspace-hack` a dev-dependency, and no other dependency"];
    assert_eq!(messages(HACK, ""), advice);
    assert_eq!(messages(HACK, "workspace-hack.workspace = true\n"), advice);
}

#[test]
fn the_list_has_exactly_the_used_packages_and_all_their_features() {
    assert_eq!(
        messages(HACK, &format!("toml = '1'\n{WITH_HACK}")),
        ["add toml, which xtask uses"]
    );
    let more_features = format!("tokio = {{ features = ['fs', 'net'] }}\n{WITH_HACK}");
    assert_eq!(
        messages(HACK, &more_features),
        ["add the feature net of tokio, which xtask uses"]
    );
    assert_eq!(
        messages(&format!("{HACK}zip = '9'\n"), WITH_HACK),
        ["remove zip, which no crate uses"]
    );
}
