//! Parts of a process that all of Blixard's async crates need: the clock, blocking work, retry delays, metrics, traces,
//! and errors about damaged files.

pub mod backoff;
pub mod clock;
pub mod damage;
pub mod flush;
pub mod kept;
pub mod metrics;
pub mod private_file;
pub mod secret;
pub mod tasks;
pub mod text;
pub mod toml_syntax;
pub mod trace;
pub mod traffic;
