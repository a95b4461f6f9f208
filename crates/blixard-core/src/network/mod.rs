//! The private network, and the LANs that guests join.
//!
//! ```text
//! addresses.rs       the addresses of VMs and clients in the private network
//! lan.rs             LANs, and the networks that each node offers
//! change.rs          applies the commands
//! guests.rs          what follows from the addresses for each node
//! guests/config.rs   the configuration of a node's router, and its routes
//! guests/reach.rs    whether one VM may connect to another
//! guests/subnet.rs   chooses the subnet of the private network
//! refusal.rs         the refusals of this topic
//! ```
//!
//! Uses `access`, `cluster`, `vm`.

mod addresses;
mod change;
mod guests;
mod lan;
mod refusal;

pub use addresses::{ConnectedClient, PrivateNetwork, SUBNET_PATTERN, Subnet};
pub use guests::{
    Backend, Grant, ListenedPort, MeshRoutes, NameScope, Reachability, RoutedGuest, RouterConfig,
};
pub use lan::{BRIDGE_PATTERN, LanDefinition, Lans};

pub(crate) use change::{connect_client, define_lan, delete_lan, report_networks, set_subnet};
pub(crate) use guests::{assign_address, check_cards};
pub(crate) use refusal::NetworkRefusal;
