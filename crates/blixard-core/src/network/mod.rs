//! The private network, and the LANs that guests join.

mod addresses;
mod change;
mod guests;
mod lan;

pub use addresses::{ConnectedClient, PrivateNetwork, SUBNET_PATTERN, Subnet};
pub use guests::{
    Grant, ListenedPort, MeshRoutes, NameScope, Reachability, RoutedGuest, RouterConfig,
};
pub use lan::{BRIDGE_PATTERN, LanDefinition, Lans};
