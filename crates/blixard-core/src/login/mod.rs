//! The secret from which nodes derive the keys for logins to guests, and its rotation.
//!
//! ```text
//! record.rs    the secret
//! change.rs    its rotation
//! refusal.rs   the refusals of this topic
//! ```
//!
//! Uses `vm`.

mod change;
mod record;
mod refusal;

pub use record::{LoginGeneration, LoginSecret, Logins};

pub(crate) use change::{report_login, rotate_logins};
pub(crate) use refusal::LoginRefusal;
