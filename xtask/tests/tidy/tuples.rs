//! Plants tuples that assign several values at once.

use super::{assert_allowed, assert_found};

const FILE: &str = "crates/blixard-core/src/planted.rs";

#[test]
fn assignments_of_tuples_are_found() {
    for statement in [
        "let (a, mut b) = (x, f(y, z));",
        "let (a, b): (u8, Vec<u8>) = (1, [2, 3].into());",
        "g(); (vm.a, vm.b) = (x, y);",
        "match x { X => (a, b) = (x, y), }",
        "edit(|vm| (vm.a, vm.b) = (x, y));",
    ] {
        assert_found(FILE, &format!("fn f() {{ {statement} }}"), "tuples", &[1]);
    }
}

#[test]
fn tuples_that_are_values_or_patterns_are_allowed() {
    for statement in [
        "let (a, b) = split(x, y);",
        "let (a, b) = (x + y).split(z);",
        "let pair: (u8, u8) = (x, y);",
        "let (Some(a), Some(b)) = (x, y) else { return };",
        "if let (Some(a), None) = (x, y) { g(); }",
        "let is_same = (a, b) == (x, y);",
    ] {
        assert_allowed(FILE, &format!("fn f() {{ {statement} }}"));
    }
}
