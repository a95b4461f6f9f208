//! Decides whether a node can carry a VM, and chooses a node for each VM.
//!
//! `lifecycle` applies the decision.

mod fit;
mod load;
mod pools;
mod refusal;
mod schedule;

pub use fit::Fit;
pub use refusal::{RefusalReason, Resource};
pub use schedule::{NodeVerdict, Verdict};

pub(crate) use fit::check_labels;
pub(crate) use load::Load;
