//! Migrations of VMs between nodes that are up, drains, the plan of a rebalancing, and suspended guests.
//!
//! `steps` has the order in which the two nodes of a migration work.
//!
//! ```text
//! record.rs           the records, the commands, and the stages of a migration
//! change.rs           applies the commands
//! plan/target.rs      whether a VM can migrate, where to, and how
//! plan/drain.rs       empties a node
//! plan/rebalance.rs   restores placement rules, and evens out the load
//! refusal.rs          the refusals of this topic
//! ```
//!
//! Uses `attachment`, `cluster`, `device`, `disk`, `host`, `image`, `job`, `lease`, `placement`, `point`, `pool`,
//! `replica`, `vm`, `volume`.

mod change;
mod plan;
mod record;
mod refusal;

pub use plan::{MigrationKind, MigrationMode, Obstacle, PlannedMigration};
pub use record::{
    Cordon, Departure, Drain, EndedMigration, Migration, MigrationChange, MigrationEvent,
    MigrationEventKind, MigrationStage, MigrationStep, Migrations,
};

pub(crate) use change::{change_moves, check_migrations, move_object, remove_moves_of};
pub(crate) use refusal::MigrationRefusal;
