//! Teams: grants that expire or hold for one project, single sign-on, and the project in which each change needs its
//! role.
//!
//! `project` defines projects, and `access` adds up the rights of a key.
//!
//! ```text
//! record.rs      the records and the commands
//! change.rs      applies the commands, with their events and audit entries
//! grants.rs      gives and takes grants
//! authorize.rs   the project in which a change needs its role
//! sign_on.rs     the identity provider, and the rules that turn claims into grants
//! claims.rs      compares a rule with the claims of a token
//! ```
//!
//! Uses `access`, `cluster`, `domain`, `image`, `migration`, `operation`, `project`, `trash`, `vm`.

mod authorize;
mod change;
mod claims;
mod grants;
mod record;
mod refusal;
mod sign_on;

pub use record::{TeamChange, Teams};
pub use sign_on::{DeviceClient, IdentityProvider, SignIn, SignOnRule};

pub(crate) use authorize::check_role_for;
pub(crate) use change::{change_teams, team_events, team_operation};
pub(crate) use refusal::TeamRefusal;
