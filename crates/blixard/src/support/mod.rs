//! Parts that several commands use: connections, parsers of values, output and progress. None of them knows a command.

pub(crate) mod certificates;
pub(crate) mod confirmation;
pub(crate) mod connect;
pub(crate) mod contexts;
mod earlier_names;
pub(crate) mod files;
pub(crate) mod hosts;
pub(crate) mod interrupt;
pub(crate) mod listing;
pub(crate) mod log;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod protections;
pub(crate) mod replacement;
pub(crate) mod retry;
pub(crate) mod terminal;
pub(crate) mod times;
pub(crate) mod tips;
pub(crate) mod traces;
pub(crate) mod tunnel;
pub(crate) mod usage;
pub(crate) mod values;
