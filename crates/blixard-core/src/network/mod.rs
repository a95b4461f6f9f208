//! The private network, and the LANs that guests join.

pub(crate) mod addresses;
pub(crate) mod guests;
pub(crate) mod lan;
