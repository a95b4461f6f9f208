//! Requests about single sign-on: its settings, and the logins that use them.

pub(crate) mod sign_in;
pub(crate) mod sign_on;
