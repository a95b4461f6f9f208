//! Routers, and the tables of the requests of clients and of members.

mod authorize;
pub(super) mod from_routes;
mod peer;
pub(super) mod route;
pub(crate) mod router;
mod routes;
