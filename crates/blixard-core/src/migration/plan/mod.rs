//! Decisions about migrations: the target of one migration, a drain, and a rebalancing.

mod drain;
mod rebalance;
mod target;

pub use target::{MigrationKind, MigrationMode, Obstacle, PlannedMigration};

pub(crate) use drain::ATTEMPTS_MAX;
pub(crate) use target::{check_target, migration_mode};
