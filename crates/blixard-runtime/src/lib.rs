//! Parts of a process that all of Blixard's async crates need: the clock, blocking work, retry delays, the window of bulk
//! data, metrics, traces, and errors about damaged files.

pub mod backoff;
pub mod clock;
#[doc(hidden)]
pub mod congestion;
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
