//! Plants ids that are made from the bytes of other ids.

use super::{assert_allowed, assert_found};

const FILE: &str = "crates/blixard-core/src/planted.rs";

#[test]
fn only_the_bytes_of_another_id_are_found() {
    assert_found(FILE, "fn f() { VmId(group.id.0) }", "casts", &[1]);
    assert_allowed(FILE, "fn f() { VmId([0; 16]); DiskId::of_vm(pair.0) }");
}
