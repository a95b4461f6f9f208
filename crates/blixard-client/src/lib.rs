//! What a client of Blixard does beyond single requests.
//!
//! The library prints nothing, reads no flags, installs no signal handler and keeps no state for the whole process.
