//! The provider for OpenTofu, through its plugin protocol. The deep check `opentofu` tests it with OpenTofu itself.
//!
//! The client shares no code with the provider, and the command line shows what an apply has done.
//!
//! ```text
//! process.rs     tests of the start, the schemas, the settings and the end
//! resources.rs   tests of resources and data sources, with a node
//! tofu.rs        the calls of OpenTofu for each of its commands
//! values.rs      schemas, values, and the rules of OpenTofu for them
//! plugin.rs      the handshake and gRPC
//! ```

mod plugin;
mod process;
mod promises;
mod resources;
mod tofu;
mod values;
