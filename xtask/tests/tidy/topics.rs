//! Plants uses of a higher topic in a lower topic of the core.

use super::findings;

const SOURCES: &str = "crates/blixard-core/src/";
const CYCLE: &str = "closes the cycle pool -> volume -> pool";

/// Returns the findings after `pool`, which `volume` uses, has got a line of code.
fn findings_with(line: &str) -> Vec<String> {
    let files = [
        ("lib.rs", "//! Decides.\npub use volume::Volume;\n"),
        ("pool/mod.rs", "//! Pools.\n//!\n//! Uses no other topic.\n"),
        ("pool/change.rs", line),
        ("volume/mod.rs", "//! Volumes.\n//!\n//! Uses `pool`.\n"),
        (
            "volume/change.rs",
            "use crate::pool::Pool;\nimpl State { pub(crate) fn release(&self) {} }\n",
        ),
    ];
    let paths = files.map(|(name, _)| format!("{SOURCES}{name}"));
    let planted = paths
        .iter()
        .zip(files)
        .map(|(path, (_, text))| (path.as_str(), text));

    let found = findings(&Vec::from_iter(planted));
    found
        .iter()
        .map(|finding| finding.to_string().replace(SOURCES, ""))
        .collect()
}

#[test]
fn each_kind_of_use_closes_a_cycle() {
    for (line, shown) in [
        ("use crate::volume::Volume;", "crate::volume::Volume"),
        ("use crate::Volume;", "crate::Volume"),
        ("use super::super::volume;", "super::super::volume"),
        ("fn f(state: &State) { state.release(); }", "release()"),
        (
            "impl State { fn f(&self) { self.release(); } }",
            "release()",
        ),
    ] {
        let found = findings_with(line);

        assert_eq!(found.len(), 2, "{found:?}");
        assert!(
            found[0].starts_with(&format!("pool/change.rs:1: `{shown}` {CYCLE}")),
            "{found:?}"
        );
        assert_eq!(
            found[1],
            "pool/mod.rs: end the head with this paragraph: //! Uses `volume`. [topics]"
        );
    }
}

#[test]
fn fields_tests_and_methods_of_other_types_are_no_uses() {
    for line in [
        "fn f(state: &State) { state.release; }",
        "fn f(lock: Lock) { lock.release(); }",
        "impl Lock { fn f(&self) { self.release(); } }",
        "use super::volume::Size;",
        "#[cfg(test)]\nmod tests { use crate::volume::Volume; }",
    ] {
        assert_eq!(findings_with(line), [] as [&str; 0], "{line}");
    }
}
