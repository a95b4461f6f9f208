//! Teams: projects with their limits, grants that end or hold for one project, and single sign-on.

mod claims;
pub(crate) mod grant;
pub(crate) mod project;
pub(crate) mod record;
pub(crate) mod sign_on;
