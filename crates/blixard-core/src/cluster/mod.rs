//! The cluster itself: its settings, its feature level, its tokens, the records of its nodes, and the choice of voters.
//!
//! `member` admits and removes nodes, because a removal concerns every other topic.
//!
//! ```text
//! node.rs              nodes, their capacity, and the settings of the cluster
//! naming.rs            the names and reported labels of nodes
//! labels.rs            the labels that admins give to a node
//! zones.rs             groups of nodes that would be lost together
//! architecture.rs      the CPU architectures of nodes and images
//! fences.rs            finds the nodes whose lease has ended
//! clients.rs           the records of actors, join tokens and clients
//! tokens.rs            creates, checks and revokes join tokens
//! level.rs             feature levels
//! change.rs            the first command, the settings, and the secret of documents
//! membership.rs        the choice of the voters
//! handover.rs          the choice of a better leader
//! log.rs               positions and terms in Raft's log
//! consensus_error.rs   the errors of proposals and reads
//! ```
//!
//! Uses `document`.

mod architecture;
mod change;
mod clients;
mod consensus_error;
mod fences;
mod handover;
mod labels;
mod level;
mod log;
mod membership;
mod naming;
mod node;
mod refusal;
mod tokens;
mod zones;

pub use architecture::Architecture;
pub use clients::{Actor, Client, ClientRole, ParseRoleError, Token};
pub use consensus_error::ConsensusError;
pub use handover::RoundTrips;
pub use labels::{LabelChange, NodeLabels};
pub use level::{FeatureLevel, LEVEL_LABEL, LevelObstacle, Release};
pub use log::{Generation, LogPosition, elections};
pub use membership::{
    HEALTHY_WITHIN_MS, LOST_AFTER_MS, MembershipStep, RaftView, Role, STEADY_AFTER_MS,
};
pub use node::{Capacity, Node, Resources, SITE_LABEL, Settings, ZONE_LABEL};

pub(crate) use change::{change_settings, init_cluster, set_documents_secret};
pub(crate) use node::{COPIES_MAX, VOTERS_ALLOWED};
pub(crate) use refusal::ClusterRefusal;
pub(crate) use tokens::{check_token, create_token, revoke_token};
