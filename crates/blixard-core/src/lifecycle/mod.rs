//! The life of a VM: its first record, its placement, starts, stops, the reports of its node, and its deletion.

mod change;
mod creation;
mod deletion;
mod events;
mod successors;
