//! Plants metaphors and vague words in identifiers.

use super::{assert_allowed, assert_found};

const FILE: &str = "crates/blixard-core/src/planted.rs";

#[test]
fn metaphors_and_vague_names_are_found() {
    for code in [
        "struct Office;",
        "struct AgentDesk;",
        "fn count_strangers() {}",
        "const LANES_MAX: u8 = 1;",
        "struct Peer { by_ledger: u8 }",
        "enum Why {}",
        "const CONNECTIONS_A_CLIENT_MAX: u8 = 1;",
    ] {
        assert_found(FILE, code, "vocabulary", &[1]);
    }
}

#[test]
fn longer_words_texts_and_comments_are_allowed() {
    assert_allowed(
        FILE,
        "/// A stranger.\nfn background(outstanding: JoinAnswer, why: u8) { f(\"ledger\", indeed) }",
    );
}

#[test]
fn released_names_may_be_used_but_not_declared_again() {
    assert_allowed(
        FILE,
        "fn f() -> Answer { let Answer::Done = g(entry.deed, Verdict::Chosen(1)); }",
    );
    assert_allowed("crates/blixard-core/src/command.rs", "pub enum Answer {}");
    assert_found(
        FILE,
        "struct Answer;\nfn f() {\nlet deed = 1;\n}",
        "vocabulary",
        &[1, 3],
    );
}
