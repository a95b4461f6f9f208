//! Changes of the cluster that concern all topics: the admission and removal of nodes, a rise of the feature level, and
//! the recovery after the loss of the majority.
//!
//! The records of nodes are in `cluster`.
//!
//! Uses `cluster`, `copies`, `disk`, `image`, `job`, `lifecycle`, `migration`, `replica`, `team`, `vm`, `volume`.

mod admission;
mod level;
mod recovery;
mod refusal;
mod removal;
mod secrets;
mod zones;

pub use recovery::{LogStatus, RecoveryPlan, RecoveryRefusal};
pub use zones::Zone;

pub(crate) use admission::{admit_node, label_node, name_host, update_node};
pub(crate) use level::raise_level;
pub(crate) use refusal::MemberRefusal;
pub(crate) use removal::{recover, remove_node};
