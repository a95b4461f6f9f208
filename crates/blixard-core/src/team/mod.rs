//! Teams: grants that expire or hold for one project, single sign-on, and the project in which each change needs its
//! role.
//!
//! `project` defines projects, and `access` adds up the rights of a key.
//!
//! Uses `access`, `cluster`, `image`, `migration`, `operation`, `project`, `trash`, `vm`.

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
