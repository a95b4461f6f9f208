//! Makes cargo select the same features of external packages for each crate of the workspace.
//!
//! Cargo enables only the features that the selected crates need, and compiles a package again for each set of features.
//! `cargo test -p CRATE` would so compile tokio, iroh and all our crates once more. This crate depends on every external
//! package with every feature that any crate uses, and each crate has this crate as a dev-dependency. `cargo install`
//! ignores dev-dependencies, so users get none of the additional features.
//!
//! The tidy rule `features` checks the manifests. This crate has no code.
