//! The private network, and the LANs that guests join.
//!
//! Uses `access`, `cluster`, `vm`.

mod addresses;
mod change;
mod guests;
mod lan;
mod refusal;

pub use addresses::{ConnectedClient, PrivateNetwork, SUBNET_PATTERN, Subnet};
pub use guests::{
    Grant, ListenedPort, MeshRoutes, NameScope, Reachability, RoutedGuest, RouterConfig,
};
pub use lan::{BRIDGE_PATTERN, LanDefinition, Lans};

pub(crate) use change::{connect_client, define_lan, delete_lan, report_networks, set_subnet};
pub(crate) use guests::{assign_address, check_cards};
pub(crate) use refusal::NetworkRefusal;
