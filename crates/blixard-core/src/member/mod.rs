//! Changes of the cluster that concern all topics: the admission and removal of nodes, a rise of the feature level, and
//! the recovery after the loss of the majority.
//!
//! The records of nodes are in `cluster`.
//!
//! ```text
//! admission.rs   admits nodes, and updates their records
//! removal.rs     removes a node, with all that the other topics have there
//! level.rs       raises the feature level
//! recovery.rs    the recovery after the loss of the majority
//! zones.rs       what the loss of each zone would do
//! secrets.rs     the commands that take a secret out of the state
//! refusal.rs     the refusals of this topic
//! ```
//!
//! Uses `cluster`, `copies`, `disk`, `domain`, `image`, `job`, `lease`, `lifecycle`, `migration`, `replica`, `team`, `vm`,
//! `volume`.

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
