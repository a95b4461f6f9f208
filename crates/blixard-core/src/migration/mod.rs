//! Moves of VMs between nodes that are up: migrations, drains, the plan of a rebalancing, and suspended guests.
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

pub(crate) use change::{change_moves, check_moves, move_object, remove_moves_of};
pub(crate) use refusal::MigrationRefusal;
